"""Python imports this in every process of a scenario. It watches the learner, and sets its pace.

That way the training commands are the user's own, without a line for the test. Nothing here changes
what Atoll decides or computes.

    SCENARIO_HOME        each process writes what it installs to installs/PID there. While the
                         file `brake` exists there, steps get ever slower, so the run lasts. It
                         may name a share of the run before which that doesn't apply
    SCENARIO_STEP_S      a pause in every step: a tiny model would outrun any network
    SCENARIO_TILE_NUMEL  smaller tiles, so that a small model gets several mergers

On the software GPU, it adds to the file `waits` there who has waited for the GPU during a step.
"""

from __future__ import annotations

import gc
import json
import math
import os
import sys
import time
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Any

BRAKED_STEP_S, BRAKED_SHARE = 0.5, 0.05
"""A braked step takes at least this long, and this share of the time that it has been braked."""


class Installs:
    """Writes down what this process installs. A joining site may install its own weights as version
    0, and then find that the run has others. So version 0 only counts once a step has used it.
    """

    def __init__(self) -> None:
        self.has_stepped = False
        self._unused: dict[int, dict[str, Any]] = {}

    def add(self, install: dict[str, Any]) -> None:
        self._unused.pop(install["fragment"], None)
        if install["version"] == 0 and not self.has_stepped:
            self._unused[install["fragment"]] = install
            return
        with Path(os.environ["SCENARIO_HOME"], "installs", str(os.getpid())).open("a") as file:
            file.write(json.dumps(install) + "\n")

    def first_step(self) -> None:
        self.has_stepped = True
        for install in list(self._unused.values()):
            self.add(install)


INSTALLS = Installs()


def record_installs(module: Any) -> None:
    finish_install = module.TaskFinisher._finish_install

    def recording(finisher: Any, task: Any) -> None:
        finish_install(finisher, task)
        owned = [values.numpy() for _, values in finisher._shard.slices(task.header.fragment)]
        install = {
            "site": os.environ["ATOLL_NAME"],
            "rank": finisher._ranks.rank,
            "num_ranks": finisher._ranks.size,
            "fragment": task.header.fragment,
            "version": task.header.version,
            "bit_sum": sum(int(values.view("<u4").sum(dtype="<u8")) for values in owned),
        }
        INSTALLS.add(install)

    module.TaskFinisher._finish_install = recording


def braking_share(brake: Path) -> float:
    try:
        return float(brake.read_text() or 0)
    except FileNotFoundError:
        return math.inf


def needed_steps(module: Any) -> None:
    step, brake = module.Learner.step, Path(os.environ["SCENARIO_HOME"], "brake")
    braked_since_s = math.inf

    def paced(learner: Any, **report: Any) -> bool:
        nonlocal braked_since_s
        if not INSTALLS.has_stepped:
            # The last installs of joining may not be recorded yet.
            learner._runtime._processes.operations.settle()
        if learner.progress >= braking_share(brake):
            braked_since_s = min(braked_since_s, time.monotonic())
            time.sleep(max(BRAKED_STEP_S, BRAKED_SHARE * (time.monotonic() - braked_since_s)))
        else:
            braked_since_s = math.inf
            time.sleep(float(os.environ["SCENARIO_STEP_S"]))
        return step(learner, **report)

    module.Learner.step = paced


def record_waits(module: Any) -> None:
    """A step lasts from one call of `step` to the next. The last may wait for the final model."""
    import soft_gpu

    step, waits, has_stepped = module.Learner.step, [], False
    soft_gpu.watch_waits(waits.append)

    def recording(learner: Any, **report: Any) -> bool:
        nonlocal has_stepped
        goes_on = step(learner, **report)
        if has_stepped and goes_on:
            with Path(os.environ["SCENARIO_HOME"], "waits").open("a") as file:
                file.write("".join(f"{wait}\n" for wait in set(waits)))
        has_stepped = True
        waits.clear()
        return goes_on

    module.Learner.step = recording


def watch_steps(module: Any) -> None:
    needed_steps(module)
    if "soft_gpu.installed" in sys.modules:
        record_waits(module)


def shrink_tiles(module: Any) -> None:
    module.TILE_NUMEL = int(os.environ.get("SCENARIO_TILE_NUMEL", module.TILE_NUMEL))


HOOKS = {
    "atoll.learner.distributed.after_boundary": record_installs,
    "atoll.learner.learner": watch_steps,
    "atoll.syncer.settings": shrink_tiles,
}


class AfterImport:
    """Calls a hook when its module has been imported. Importing them here would load torch."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in HOOKS:
            return None
        spec = PathFinder.find_spec(name, path)
        run = spec.loader.exec_module

        def exec_module(module: Any) -> None:
            run(module)
            HOOKS[name](module)

        spec.loader.exec_module = exec_module
        return spec


if __name__ == "sitecustomize":
    gc.set_threshold(50_000)  # with the default, a quarter of an import is garbage collection
    sys.meta_path.insert(0, AfterImport())
    for name in HOOKS.keys() & sys.modules.keys():  # in a fork of the warm server
        HOOKS[name](sys.modules[name])
