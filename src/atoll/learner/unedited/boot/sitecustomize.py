"""Installs Atoll's import hooks. Python imports this at the start of every process under
`atoll run`, which puts this folder on `PYTHONPATH`.

It gives Python, NumPy and torch the same seed at all sites, except in the script's helper
processes. After a training library has been imported, it calls the matching function of
`../hooks.py`, and any function that another package has registered as an entry point. Finally, it
runs the environment's own `sitecustomize`, which this file shadows.

The command may use another Python, which may be older or lack Atoll. So this file may only use the
standard library of Python 3.8.
"""

from __future__ import annotations

import importlib
import json
import os
import random
import sys
from contextlib import suppress
from importlib import metadata
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any

HOOKS = {
    "torch": "watch_optimizers",
    "transformers.training_args": "separate_arguments",
    "transformers.utils.hub": "separate_pushes",
    "huggingface_hub.hub_mixin": "separate_pushes",
    "huggingface_hub.hf_api": "watch_uploads",
    "diffusers.utils.hub_utils": "separate_pushes",
    "sentence_transformers.base.model": "separate_pushes",
    "sentence_transformers.SentenceTransformer": "separate_pushes",  # older versions
    "transformers.trainer": "join_transformers",
    "lightning.pytorch.trainer.trainer": "join_lightning",
    "pytorch_lightning.trainer.trainer": "join_lightning",
    "deepspeed.runtime.engine": "watch_engines",
    "torchtitan.trainer": "join_torchtitan",
    "webdataset.filters": "patch_streams",
    "webdataset.shardlists": "patch_streams",
    "streaming.base.dataset": "patch_streams",
}
"""For each module, the function of `../hooks.py` to call after that module is imported."""
SEEDED = {"numpy.random": "seed", "torch": "manual_seed"}
"""For each module, its function that sets the random seed."""
ENTRY_POINTS = "atoll.adapters"
"""An entry point's name is the module to wait for. Its function is called with that module."""
_adapters: dict[str, list[Any]] = {}
"""The entry points that other packages have registered, by the module that they wait for."""


class AfterImport:
    """An import finder that delegates to the other finders, and then calls our hooks."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if not (name in HOOKS or name in SEEDED or name in _adapters):
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is None or spec.loader is None:
            return spec
        run = spec.loader.exec_module

        def exec_module(module: Any) -> None:
            run(module)
            if module.__name__ == name:  # a loader may serve other modules too
                _after_import(name, module)

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def _after_import(name: str, module: Any) -> None:
    if name in SEEDED and "ATOLL_SEED" in os.environ:
        getattr(module, SEEDED[name])(int(os.environ["ATOLL_SEED"]))
    if name in HOOKS:
        _hook(name, module)
    for entry_point in _adapters.get(name, ()):
        entry_point.load()(module)


def _seed_unless_helper() -> None:
    """Only the training processes get the common seed. Otherwise the workers of a pool, for
    example, would all draw the same numbers.

    A launcher such as torchrun passes its last argument on to them. A helper doesn't get it.
    """
    arguments = getattr(sys, "orig_argv", sys.argv)  # Python 3.9 only has the second
    if os.environ.get("ATOLL_LAST_ARGUMENT", arguments[-1]) not in arguments:
        os.environ.pop("ATOLL_SEED", None)
    if "ATOLL_SEED" in os.environ:
        os.environ["ATOLL_LAST_ARGUMENT"] = arguments[-1]
        random.seed(int(os.environ["ATOLL_SEED"]))


def _find_adapters() -> None:
    for package in metadata.distributions():
        for entry_point in package.entry_points:
            known = _adapters.get(entry_point.name, [])
            if entry_point.group == ENTRY_POINTS and entry_point not in known:
                _adapters[entry_point.name] = [*known, entry_point]


def _hook(name: str, module: Any) -> None:
    """Call a module's function from `HOOKS`. If this Python lacks Atoll, refuse to train."""
    try:
        hooks = importlib.import_module("atoll.learner.unedited.hooks")
    except (ImportError, SyntaxError):
        if name == "torch":  # only a process that trains needs Atoll
            optimizers = importlib.import_module("torch.optim.optimizer")
            optimizers.register_optimizer_step_pre_hook(_refuse)
        return
    getattr(hooks, HOOKS[name])(module)


def _refuse(*_: object) -> None:
    """Stop a process that trains but can't import Atoll."""
    why = f"the command trains with {sys.executable}, which can't import Atoll: install it there"
    _tell("outcome", json.dumps(["Refused", {"why": why}]))
    raise SystemExit(why)


def _tell(kind: str, text: str) -> None:
    """Send an event to the supervisor, like `site.tell_supervisor` but without Atoll."""
    with suppress(OSError, KeyError), Path(os.environ["ATOLL_EVENTS"]).open("a") as file:
        file.write(json.dumps([kind, os.getpid(), text]) + "\n")


def _run_shadowed_sitecustomize() -> None:
    others = [folder for folder in sys.path if Path(folder) != Path(__file__).parent]
    spec = PathFinder.find_spec(__name__, others)
    if spec is not None and spec.loader is not None:
        module = sys.modules[__name__] = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    _tell("python", sys.executable)
    _find_adapters()
    _seed_unless_helper()
    _imported = [name for name in {**HOOKS, **SEEDED, **_adapters} if name in sys.modules]
    sys.meta_path.insert(0, AfterImport())
    for _name in _imported:  # imported before this file, for example by a .pth file
        _after_import(_name, sys.modules[_name])
    _run_shadowed_sitecustomize()
