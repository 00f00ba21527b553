"""Whole runs, with the public commands and default settings. CI plays those that aren't extended.

Each combines several things, because that is where bugs hide. All end with the same three checks
(`checks.py`). To cover a new feature, add it to a row. To play one: `make test-scenarios
PYTEST_FLAGS="-k ssh"`. The commands are the scripts in `user/`, and trl.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import soft_gpu
import warm
from scenarios.checks import check_log, check_score, check_sites, check_waits
from scenarios.rig import MERGER, SYNCER, Scenario, Site, play
from scenarios.tasks import Blobs, Sentences

PRIORITY = "-10"
"""A niceness, which gives a process nine times the usual share of a core."""
LOOP = "python loop.py"
TWO_RANKS = "torchrun --nproc-per-node 2 loop.py --parallel"
ACCELERATE = "python accelerated.py"
LIGHTNING = "python lightning_module.py"
ON_CPU = "--use_cpu --bf16 false --save_strategy no"
ON_GPU = "--bf16 --save_strategy no"
BATCH = "--per_device_train_batch_size"
# One machine scores 0.93 or more with this. With 120 steps of 4 rows, even it sometimes fails.
LORA = f"{BATCH} 8 --gradient_accumulation_steps 2 --max_steps 240 --learning_rate 1e-2"
TRAINER_LORA = f"python fine_tune.py --model tiny --data both --lora {ON_GPU} {LORA}"
TRL_LORA = f"trl sft --model_name_or_path tiny --use_peft {ON_CPU} {LORA} --dataset_name"
TRAINER_FULL = (
    "python fine_tune.py --model HuggingFaceTB/SmolLM2-135M --data both "
    f"{ON_CPU} {BATCH} 2 --max_steps 40"
)

# The first is also part of `make test` (test_checks.py). The second takes longest.
SCENARIOS = [
    Scenario(
        "loop",
        Blobs(),
        (Site("ann", LOOP), Site("bob", LOOP)),
        steps=300,
    ),
    Scenario(
        "trainer, 135 million parameters, cold start",
        Sentences(),
        (Site("ann", TRAINER_FULL), Site("bob", TRAINER_FULL)),
        is_cold=True,
        is_extended=True,
    ),
    Scenario(
        "loop, frozen base, late site, kill",
        Blobs(has_adapters=True),
        (Site("ann", f"{LOOP} --adapters"), Site("bob", f"{LOOP} --adapters", is_late=True)),
        steps=800,
        kills=("ann",),
    ),
    Scenario(
        "accelerate, slices, slow site, kill",
        Blobs(),
        (Site("ann", ACCELERATE), Site("bob", ACCELERATE, is_slow=True)),
        kills=("bob",),
        are_cut_off=("bob",),
        is_extended=True,
    ),
    Scenario(
        "loop, two mergers, slow site, kills",
        Blobs(),
        (Site("ann", LOOP), Site("bob", LOOP, is_slow=True)),
        steps=800,
        has_two_mergers=True,
        kills=(MERGER, SYNCER),
        is_extended=True,
    ),
    Scenario(
        "loop, guest, late site, kill",
        Blobs(),
        (Site("gus", LOOP, is_guest=True), Site("ann", LOOP), Site("bob", LOOP, is_late=True)),
        steps=800,
        kills=("gus",),
        is_extended=True,
    ),
    Scenario(
        "ddp, ssh, own data, kills",
        Blobs(),
        (Site("ann", f"{LOOP} --data low"), Site("bob", f"{TWO_RANKS} ddp --data high")),
        steps=1000,
        over_ssh=True,
        kills=(SYNCER, "bob"),
        is_extended=True,
    ),
    Scenario(
        "fsdp2, shared folder, kill",
        Blobs(),
        (Site("ann", f"{TWO_RANKS} fsdp2"), Site("bob", LOOP, is_slow=True)),
        steps=800,
        store="shared folder",
        kills=("ann",),
        is_extended=True,
    ),
    Scenario(
        "zero, two mergers, late site",
        Blobs(),
        (Site("ann", f"{TWO_RANKS} zero"), Site("bob", LOOP, is_late=True)),
        steps=600,
        has_two_mergers=True,
        is_extended=True,
    ),
    Scenario(
        "lightning, own data, slow site",
        Blobs(in_lightning=True),
        (
            Site("ann", f"{LIGHTNING} --data low"),
            Site("bob", f"{LIGHTNING} --data high", is_slow=True),
        ),
        imports=("lightning",),
        is_extended=True,
    ),
    Scenario(
        "lightning, ssh, s3, kills",
        Blobs(in_lightning=True),
        (Site("ann", LIGHTNING), Site("bob", LIGHTNING)),
        store="s3",
        over_ssh=True,
        kills=(SYNCER, "bob"),
        imports=("lightning",),
    ),
    Scenario(
        "trainer, lora, gpu, s3, kill",
        Sentences(),
        (Site("ann", TRAINER_LORA), Site("bob", TRAINER_LORA)),
        store="s3",
        kills=("bob",),
        imports=("transformers.trainer", "peft"),
        has_gpu=True,
        is_extended=True,
    ),
    Scenario(
        "trl, lora, own data",
        Sentences(),
        (Site("ann", f"{TRL_LORA} trips"), Site("bob", f"{TRL_LORA} orders")),
        imports=("trl.cli", "trl.trainer.sft_trainer"),
        is_extended=True,
    ),
]


def case(scenario: Scenario) -> object:
    marks = [pytest.mark.extended] if scenario.is_extended else []
    return pytest.param(scenario, id=scenario.name, marks=marks)


@pytest.mark.scenario
@pytest.mark.timeout(1500)
@pytest.mark.filterwarnings("ignore")  # those of the trainers' libraries
@pytest.mark.parametrize("scenario", [case(scenario) for scenario in SCENARIOS[1:]])
def test_scenario(scenario: Scenario, tmp_path: Path) -> None:
    if scenario.has_gpu and (obstacle := soft_gpu.obstacle()):
        pytest.skip(obstacle)
    outcome = play(scenario, tmp_path)
    check_score(outcome, scenario.task)
    check_sites(outcome)
    check_log(outcome)
    if scenario.has_gpu:
        check_waits(outcome)
    shutil.rmtree(tmp_path)  # a real model takes gigabytes


@pytest.mark.scenario
@pytest.mark.timeout(900)
@pytest.mark.extended
@pytest.mark.xdist_group("twin")
def test_site_on_a_thin_link_gets_its_share_of_a_large_model(tmp_path: Path) -> None:
    """A cell of the twin, which judges the export by itself. Real training can't be scaled so.

    Its steps and links follow the clock, so it gets the cores before the other tests. Otherwise its
    syncer may only finish half of the rounds that the twin needs.
    """
    script = Path(__file__).parents[2] / "benchmarks" / "twin.py"
    cell = ["--cells", "1b-100mbit", "--first-site", "near", "--keep", str(tmp_path)]
    command = ["nice", "-n", PRIORITY, sys.executable, str(script), *cell]
    cold = warm.cold()  # it patches imports
    with subprocess.Popen(command, env=cold, start_new_session=True) as twin:
        try:
            with suppress(OSError):  # Linux may divide the cores among sessions first
                Path(f"/proc/{twin.pid}/autogroup").write_text(PRIORITY)
            assert twin.wait() == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(twin.pid, signal.SIGKILL)
    shutil.rmtree(tmp_path)
