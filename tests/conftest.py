"""Settings for all tests.

Hypothesis generates the same examples in every run, so a test never fails by chance. `make fuzz`
looks for new failures with fresh seeds.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack

import hypothesis
import pytest

import soft_gpu
import warm

# The tests' tensors are tiny, and the workers share the cores. More threads would only spin.
os.environ.setdefault("OMP_NUM_THREADS", "1")
# The default of 700 objects has the collector run all the time during imports and simulations.
gc.set_threshold(50_000)

LONGEST_FILES = (
    "test_rented_machines.py",
    "test_scenarios.py",
    "test_checks.py",
    "test_over_ssh.py",
    "test_up.py",
    "test_any_command.py",
)

hypothesis.settings.register_profile(
    "repeatable", derandomize=True, deadline=None, database=None, print_blob=True
)
hypothesis.settings.load_profile("repeatable")


def pytest_configure(config: pytest.Config) -> None:
    """Start the warm server. pytest's own workers are its first forks."""
    if not hasattr(config, "workerinput"):
        os.environ["PYTHONPATH"] = warm.python_path()
        stack = ExitStack()
        config.add_cleanup(stack.close)
        os.environ.update(stack.enter_context(warm.server("atoll")))


@pytest.fixture(autouse=True)
def default_signals() -> Iterator[None]:
    """Start every test with the usual signal handlers.

    A shell ignores Ctrl-C in background jobs, and their children inherit that. And `atoll syncer`
    installs handlers for the rest of its process, which may be this one.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


@pytest.fixture(autouse=True)
def quick_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """A syncer in this process looks at its limits and its status five times as often."""
    monkeypatch.setattr("atoll.syncer.monitor.SWEEP_S", 0.2)


@pytest.fixture
def two_gpus() -> dict[str, str]:
    """The variables for a process with two software GPUs."""
    if obstacle := soft_gpu.obstacle():
        pytest.skip(obstacle)
    return soft_gpu.environment(num_gpus=2)


@pytest.hookimpl(tryfirst=True)  # xdist reads the groups in the same hook
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Run the longest files first, so that no worker is left alone with one at the end.

    Tests that share an expensive fixture go to one worker, so that it is only built once.
    """
    for item in items:
        definitions = item._fixtureinfo.name2fixturedefs.values()
        if any(each[-1].scope == "module" for each in definitions):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))
    places = {name: place for place, name in enumerate(LONGEST_FILES)}
    items.sort(key=lambda item: places.get(item.path.name, len(places)))
    gc.freeze()  # otherwise every full garbage collection goes through all of torch


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Keep garbage collections cheap, by calling `gc.freeze` after each test file.

    Atoll calls `gc.unfreeze` to find a script's model. After a test of that, every full collection
    would go through all of torch again.
    """
    if nextitem is None or nextitem.path != item.path:
        gc.collect()
        gc.freeze()
