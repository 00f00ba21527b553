"""Which build of torch `setup_venv.py` chooses on different machines."""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path
from types import ModuleType

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "setup_venv.py"


def load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[path.stem] = module
    spec.loader.exec_module(module)
    return module


setup_venv = load(SCRIPT)


def never_asked() -> bool:
    raise AssertionError("this costs network and is not needed here")


def machine(**differences):
    usual = {
        "installed": "",
        "pinned": "2.13.0",
        "is_linux": True,
        "has_accelerator": False,
        "index_has_cpu_build": never_asked,
        "cpu_index_answers": never_asked,
    }
    return setup_venv.Machine(**{**usual, **differences})


def test_suitable_torch_stays_without_network_requests():
    choice = setup_venv.choose_torch("auto", machine(installed="2.7.1+cu128"))
    assert choice.pip_args == ()


@pytest.mark.parametrize("installed", ["", "1.13.1", "2.6.0+cpu", "broken"])
def test_old_or_incomplete_torch_is_replaced(installed):
    here = machine(installed=installed, index_has_cpu_build=lambda: True)
    assert setup_venv.choose_torch("auto", here).pip_args == ("torch==2.13.0+cpu",)


def test_machine_with_a_gpu_gets_pips_default_and_its_size():
    choice = setup_venv.choose_torch("auto", machine(has_accelerator=True))
    assert choice.pip_args == ("torch==2.13.0",)
    assert "GB" in choice.reason


def test_machine_without_a_gpu_uses_the_cpu_index():
    here = machine(index_has_cpu_build=lambda: False, cpu_index_answers=lambda: True)
    choice = setup_venv.choose_torch("auto", here)
    assert choice.pip_args == ("torch==2.13.0+cpu", "--index-url", setup_venv.CPU_INDEX)


def test_pips_default_is_the_last_resort_and_its_size_is_printed():
    here = machine(index_has_cpu_build=lambda: False, cpu_index_answers=lambda: False)
    choice = setup_venv.choose_torch("auto", here)
    assert choice.pip_args == ("torch==2.13.0",)
    assert "GB" in choice.reason


def test_python_without_the_pinned_torch_gets_the_newest():
    here = machine(pinned="", cpu_index_answers=lambda: True)
    assert setup_venv.choose_torch("auto", here).pip_args[:2] == ("torch", "--index-url")
    assert setup_venv.choose_torch("default", here).pip_args == ("torch",)


def test_other_systems_use_pips_default():
    choice = setup_venv.choose_torch("auto", machine(is_linux=False))
    assert choice.pip_args == ("torch==2.13.0",)


def test_torch_cpu_also_works_with_a_gpu():
    here = machine(has_accelerator=True, index_has_cpu_build=lambda: True)
    assert setup_venv.choose_torch("cpu", here).pip_args == ("torch==2.13.0+cpu",)


def test_torch_cpu_only_replaces_other_builds():
    here = machine(installed="2.13.0+cu130", index_has_cpu_build=lambda: True)
    assert setup_venv.choose_torch("cpu", here).pip_args == ("torch==2.13.0+cpu",)
    assert setup_venv.choose_torch("cpu", machine(installed="2.13.0+cpu")).pip_args == ()


def test_missing_cpu_build_is_an_error_with_the_fix():
    here = machine(index_has_cpu_build=lambda: False, cpu_index_answers=lambda: False)
    with pytest.raises(setup_venv.SetupError, match="TORCH=default"):
        setup_venv.choose_torch("cpu", here)


def test_torch_requirement_is_used_unchanged():
    choice = setup_venv.choose_torch("torch==2.12.1", machine(installed="2.13.0"))
    assert choice.pip_args == ("torch==2.12.1",)


def test_pins_have_the_installed_torch_and_leave_out_site_packages():
    constraints = "# why\naiohttp==3.14.5\nprometheus_client==0.26.0\ntorch==2.13.0\n"
    pins = setup_venv.pins_for(constraints, "2.11.0+cu130", frozenset({"prometheus-client"}))
    assert pins == "aiohttp==3.14.5\ntorch==2.11.0+cu130\n"


def test_constraints_pin_torch():
    constraints = (SCRIPT.parent.parent / "constraints.txt").read_text(encoding="utf-8")
    assert setup_venv.version_fits(setup_venv.pinned_version(constraints, "torch"))
    with pytest.raises(setup_venv.SetupError, match="nothing-of-the-kind"):
        setup_venv.pinned_version(constraints, "nothing-of-the-kind")
