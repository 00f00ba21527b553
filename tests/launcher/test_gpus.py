"""Sites on one machine divide all of its GPUs, and `atoll up` says who got which."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from atoll.launcher import scripts
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.gpus import CUDA, HIP, Gpus, describe_gpus, share_gpus
from atoll.launcher.node.part import Part
from cli.served import command
from learner.unedited.test_any_command import LOOP

SYNCER = Part("reef", SiteTable())
NVIDIA_SMI = {"nvidia-smi": "printf '0\\n1\\n2\\n'"}
AMD_SMI = {"amd-smi": "printf 'gpu,gpu_bdf,gpu_uuid\\n0,0000:05:00.0,a\\n1,0000:26:00.0,b\\n\\n'"}
ROCM_SMI = {"rocm-smi": "printf 'device,Device ID\\ncard0,0x740f\\ncard1,0x740f\\n'"}
BROKEN_DRIVER = {"nvidia-smi": "echo 'NVIDIA-SMI has failed'; exit 9"}


def sites_asking(*counts: int) -> list[Part]:
    return [Part("reef", SiteTable(f"s{at}", gpus=count)) for at, count in enumerate(counts)]


def with_tools(tools: dict[str, str], folder: Path) -> str:
    """A PATH with these programs in front."""
    for name, code in tools.items():
        (folder / name).write_text(f"#!/bin/sh\n{code}\n")
        (folder / name).chmod(0o755)
    return f"{folder}:{os.environ['PATH']}"


@pytest.mark.parametrize(
    ("asked", "gpus", "given"),
    [
        ([0, 0], "", [None, None]),
        ([0], "0123", [None]),
        ([0, 0], "01234567", ["0,1,2,3", "4,5,6,7"]),
        ([0, 0, 0], "01234567", ["0,1,2", "3,4,5", "6,7"]),
        ([0, 2, 1], "01234", ["3,4", "0,1", "2"]),
        ([0, 0], "0", ["0", "0"]),
        ([0, 0, 0], "45", ["4", "5", "4"]),
    ],
)
def test_sites_divide_all_gpus(asked: list[int], gpus: str, given: list[str | None]) -> None:
    parts = share_gpus([SYNCER, *sites_asking(*asked)], Gpus(list(gpus)))
    assert [part.table.env.get(CUDA) for part in parts] == [None, *given]


def test_sites_cannot_ask_for_more_gpus_than_there_are() -> None:
    with pytest.raises(EngineError, match="5 GPUs are needed for s0, s2, but it has 4"):
        share_gpus(sites_asking(2, 0, 3), Gpus(list("0123")))


def test_site_that_chooses_its_own_gpus_keeps_them_to_itself() -> None:
    chooser = Part("reef", SiteTable("own", env={CUDA: "1"}))
    parts = share_gpus([chooser, *sites_asking(0)], Gpus(list("012"), (HIP, CUDA)))
    assert [part.table.env for part in parts] == [{HIP: "1", CUDA: "1"}, {HIP: "0,2", CUDA: "0,2"}]


def test_shared_gpu_is_pointed_out() -> None:
    first, second, third = share_gpus(sites_asking(0, 0, 0), Gpus(list("01")))
    assert describe_gpus(second, [first, third]) == "has GPU 1"
    assert "has GPU 0, shared with s2" in describe_gpus(first, [second, third])


@pytest.mark.parametrize(
    ("tools", "variables", "found"),
    [
        (NVIDIA_SMI, {}, Gpus(["0", "1", "2"])),
        (NVIDIA_SMI, {CUDA: "2,1"}, Gpus(["2", "1"])),
        (NVIDIA_SMI, {CUDA: ""}, Gpus([])),
        (NVIDIA_SMI, {CUDA: "-1"}, Gpus([])),
        (NVIDIA_SMI, {CUDA: "GPU-8f6e-41,MIG-1/2"}, Gpus(["GPU-8f6e-41", "MIG-1/2"])),
        (AMD_SMI, {}, Gpus(["0", "1"])),
        (ROCM_SMI, {}, Gpus(["0", "1"])),
        (AMD_SMI, {HIP: "1"}, Gpus(["1"], (HIP, CUDA))),
        (AMD_SMI, {"ROCR_VISIBLE_DEVICES": "4,6,7"}, Gpus(["0", "1", "2"])),
        ({}, {}, Gpus([])),
    ],
)
def test_gpus_are_listed(
    tools: dict[str, str], variables: dict[str, str], found: Gpus, tmp_path: Path
) -> None:
    missing = dict.fromkeys(("amd-smi", "rocm-smi"), "exit 127")  # this machine may have them
    path = with_tools(BROKEN_DRIVER | missing | tools, tmp_path)
    answer = subprocess.check_output(
        ["sh", "-c", scripts.program("list_gpus.sh")], env={"PATH": path, **variables}
    )
    assert Gpus.listed_in(answer.decode()) == found


@pytest.mark.slow
def test_up_says_who_got_which_gpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(CUDA, raising=False)
    monkeypatch.setenv("PATH", with_tools(NVIDIA_SMI, tmp_path))
    monkeypatch.setenv("EPOCHS", "1")
    note = f"open(os.environ['ATOLL_NAME'], 'w').write(os.environ.pop('{CUDA}'))"
    Path("train.py").write_text(LOOP.replace("# before", note).replace("4096", "640"))
    assert command("up", "--site", "here", "--site", "here", "--", "python", "train.py") == 0
    said = " ".join(capsys.readouterr().err.split())
    assert "here has GPUs 0, 1" in said and "here-2 has GPU 2" in said
    assert [Path(name).read_text() for name in ("here", "here-2")] == ["0,1", "2"]
