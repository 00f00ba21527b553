"""The three checks with which every scenario ends. "Merged" and exit code 0 aren't among them:
both have been true while the model was wrong.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

import torch
from safetensors.torch import load_file

from scenarios.tasks import Task
from scenarios.witness import Witness, bit_sum


@dataclass(frozen=True)
class Install:
    """One process has installed its values of a version (`probe/sitecustomize.py`)."""

    site: str
    rank: int
    num_ranks: int
    fragment: int
    version: int
    bit_sum: int


@dataclass(frozen=True)
class Outcome:
    """What a run has left behind."""

    export: Path
    saved: dict[str, Path]
    """The folder in which each site's command has saved its model, before it exited with 0."""
    installs: list[Install]
    witness: Witness
    waits: set[str] = field(default_factory=set)
    """Who has waited for the software GPU during a step."""


def check_score(outcome: Outcome, task: Task) -> None:
    """The export, loaded with the user's own tools, has learned the task."""
    score = task.score(outcome.export)
    print(f"the export scores {score:.3f} on held-out data")
    assert score >= task.least_score, f"the export only scores {score:.3f}"


def check_sites(outcome: Outcome) -> None:
    """Every site has saved the exported model, bit for bit."""
    exported = weights_in(outcome.export)
    for site, folder in outcome.saved.items():
        saved = weights_in(folder)
        for name, tensor in exported.items():
            assert torch.equal(saved[name], tensor), f"{site} has saved another {name}"


def check_log(outcome: Outcome) -> None:
    """The log has every version that a site has installed, and its newest ones are the export."""
    witness = outcome.witness
    by_version = defaultdict[tuple[str, int, int], set[Install]](set)
    for install in outcome.installs:
        by_version[install.site, install.fragment, install.version].add(install)
    for (site, fragment, version), installs in by_version.items():
        what = f"version {version} of fragment {fragment}, which {site} has installed,"
        assert (fragment, version) in witness.bit_sums, f"{what} isn't in the log"
        if len(installs) >= next(iter(installs)).num_ranks:  # unless a kill came between them
            found = sum(install.bit_sum for install in installs)
            assert found == witness.bit_sums[fragment, version], f"{what} differs from the log's"
    for site in outcome.saved:
        for fragment, version in witness.newest.items():
            assert (site, fragment, version) in by_version, f"{site} lacks the last version"
    in_export = sum(bit_sum(tensor.numpy()) for tensor in weights_in(outcome.export).values())
    in_log = sum(witness.bit_sums[newest] for newest in witness.newest.items())
    assert in_export == in_log, "the export isn't the log's newest model"


def check_waits(outcome: Outcome) -> None:
    """The trainer waits for its GPU, which shows that waits are seen. Atoll doesn't."""
    assert any(wait.startswith("transformers.") for wait in outcome.waits)
    assert not [wait for wait in outcome.waits if wait.startswith("atoll.")]


def weights_in(folder: Path) -> dict[str, torch.Tensor]:
    (file,) = folder.glob("*.safetensors")
    return load_file(file)
