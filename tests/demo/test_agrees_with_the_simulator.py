"""Compares a small real run with a simulation of it.

The real run has processes, sockets, disks and a model. The simulation runs the same cores in
virtual time, with the settings of the run file, the layout and the sizes of the codecs. It uses
nothing that was measured.

The results can't be exactly equal. If a busy machine slows one of the three learners, a few rounds
change. Participation changes most, because a process without CPU time for two steps is late: 99 %
on a quiet machine, 94 % at a load of 20 on two cores. Bytes per call and per version agree within
2 %.
"""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from atoll.demo.file import DemoFile, parse_demo
from atoll.demo.trainer.model import build_model
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.request import LaunchRequest
from atoll.launcher.up import Launch
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.payload import Payload
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World
from atoll.tensors.layout import Layout

LIMIT_S = 240.0
STEPS = 110

SAME: dict[str, Any] = {
    "uplink": "int8",
    "seed": 5,
    "run": {"run": "same", "budget_tokens": 3 * STEPS * 4 * 128},
    "protocol": {"M": 3, "P": 8, "H": 8, "first_H": 8, "K": 1},
    "merge": {"downlink_codec": "int4"},
    "outer": {"lr": 1.0, "momentum": 0.0},
    "train": {"batch_size": 4, "data": {"max_megabytes": 0.5}},
    "local": {"learners": 3, "min_step_s": 0.18},
}


@dataclass(frozen=True, slots=True)
class Story:
    """The metrics to compare. Bytes don't include version 0."""

    merges: int
    learners_merged: int
    learners_live: int
    up_per_call: float
    """Uploaded bytes per call. Learners that are too late send their work too."""
    bytes_down: int

    @property
    def participation(self) -> float:
        return self.learners_merged / self.learners_live

    @property
    def down_per_merge(self) -> float:
        return self.bytes_down / self.merges


def real(run_file: DemoFile, directory: Path) -> Story:
    """Do the run with real processes. The sites share the upload of version 0, and may send parts
    of it twice. So uploads count from the first merges on.
    """
    launch = Launch(LaunchRequest(run_file.sites(RunFolder(directory)), RunFolder(directory)))
    until_s = time.monotonic() + LIMIT_S
    early = None
    with closing(launch.run()) as looks:
        for progress in looks:
            if early is None and progress.status.get("tally", {}).get("merges"):
                early = progress.status
            assert time.monotonic() < until_s, (progress.incidents, progress.status.get("waiting"))
    hurt = {each.name for each in progress.incidents} - {"run"}
    assert not hurt, f"a run that was not disturbed: {progress.incidents}"
    status = progress.status
    tally, counts = status["tally"], status["counts"]
    assert early is not None
    num_calls = tally["learners_live"] - early["tally"]["learners_live"]
    return Story(
        tally["merges"],
        tally["learners_merged"],
        tally["learners_live"],
        (counts["bytes_in"] - early["counts"]["bytes_in"]) / num_calls,
        counts["bytes_out"],  # all learners begin with the same weights, so they don't fetch them
    )


def simulated(run_file: DemoFile, layout: Layout) -> Story:
    """Simulate the run."""
    numels = tuple(each.numel for each in layout.fragments)
    settings = run_file.syncer
    sizes = body_sizes(numels, settings.uplink, settings.merge.downlink_codec)
    link = Link(delay_s=0.0005, bulk_s=0.005)
    num, step_s = run_file.local.learners, run_file.local.min_step_s
    islands = [  # processes begin when they do, so their steps are spread over one
        SiteSpec(f"site-{number}", step_s, 0.02, link, joins_at_s=number * step_s / num)
        for number in range(num)
    ]
    run = replace(settings.run, layout=layout.fingerprint(), fragment_sizes=numels)
    payload = Payload(run_file.train.step_tokens)
    world = World(settings.protocol, run, islands, Conditions(sizes=sizes), payload)
    nodes = list(world.learners.values())
    assert world.run_until(lambda: all(node.over_code for node in nodes), 600.0)
    tally = world.syncer.core.state.tally
    version_0 = 4 * layout.numel
    return Story(
        tally.merges,
        tally.learners_merged,
        tally.learners_live,
        (sum(node.up.num_bytes for node in nodes) - version_0) / tally.learners_live,
        sum(node.down.num_bytes for node in nodes) - len(nodes) * version_0,
    )


@pytest.mark.heavy
def test_real_run_and_simulation_agree(tmp_path: Path) -> None:
    run_file = parse_demo(SAME)
    layout = Layout.from_module(build_model(run_file.train.model, run_file.train.seed), 8)
    ours, theirs = real(run_file, tmp_path / "run"), simulated(run_file, layout)
    said = f"real {ours}, simulated {theirs}"
    assert ours.up_per_call == pytest.approx(theirs.up_per_call, rel=0.02), said
    assert ours.down_per_merge == pytest.approx(theirs.down_per_merge, rel=0.02), said
    assert ours.merges == pytest.approx(theirs.merges, rel=0.05), said
    assert ours.participation == pytest.approx(theirs.participation, abs=0.15), said
