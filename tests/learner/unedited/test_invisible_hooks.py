"""Libraries inspect each other's functions, so whatever Atoll replaces has to look as before."""

from __future__ import annotations

import inspect
import os
import subprocess
import sys
from pathlib import Path

import pytest

import warm
from atoll.common.protocol import site
from atoll.learner.patching import wrap
from atoll.learner.unedited import boot

LIST_REPLACED = """
import inspect, sys, types
import deepspeed.runtime.engine, diffusers.utils.hub_utils, huggingface_hub.hub_mixin
import lightning, pytorch_lightning, sentence_transformers, transformers.trainer
import atoll

def looks(function):
    signature = inspect.signature(function)
    return function.__module__, function.__name__, signature, bool(function.__doc__)

modules = [module for name, module in list(sys.modules.items()) if not name.startswith("atoll")]
values = [value for module in modules for value in getattr(module, "__dict__", {}).values()]
for owner in [*modules, *{value for value in values if issubclass(type(value), type)}]:
    for name, function in list(getattr(owner, "__dict__", {}).items()):
        if type(function) is types.FunctionType and owner.__name__ != "__main__":
            is_replaced = function.__code__.co_filename.startswith(atoll.__path__[0])
            if is_replaced:
                assert looks(function) == looks(inspect.unwrap(function)), (owner, name)
                assert not function.__module__.startswith("atoll"), (owner, name)
                print(f"{owner.__name__}.{name}")

# unsloth does this to every model that it loads.
assert "repo_id" in inspect.signature(transformers.PreTrainedModel.push_to_hub).parameters
assert transformers.PreTrainedModel.push_to_hub.__doc__.encode()
"""


@pytest.mark.slow
@pytest.mark.extended
def test_replaced_functions_look_as_before_at_a_second_site(tmp_path: Path) -> None:
    paths = f"{Path(boot.__file__).parent}{os.pathsep}{Path(boot.__file__).parents[3]}"
    second_site = {"PYTHONPATH": paths, site.KEEPS_OFF_HUB: "1", site.NAME: "bob"}
    variables = warm.cold() | second_site | {site.EVENTS: str(tmp_path / "events")}
    command = [sys.executable, "-c", LIST_REPLACED]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    expected = {"PushToHubMixin.push_to_hub", "Trainer.train", "Trainer.fit"}
    assert expected <= {*done.stdout.split()}


class Greeter:
    def greet(self, name: str) -> str:
        """Say hello."""
        return f"hello {name}"


def test_method_of_an_object_is_wrapped_once_and_looks_as_before() -> None:
    greeter, before = Greeter(), Greeter().greet
    for mark in "?!":
        wrap(greeter, "greet", lambda own, name, mark=mark: own(name) + mark)
    assert greeter.greet("ann") == "hello ann!"
    assert (greeter.greet.__name__, greeter.greet.__doc__) == ("greet", "Say hello.")
    assert inspect.signature(greeter.greet) == inspect.signature(before)
