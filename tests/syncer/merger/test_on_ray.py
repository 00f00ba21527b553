"""Mergers as Ray actors."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import warm
from atoll.common.store.folder import FolderBlobs
from atoll.launcher.config.ports import free_port
from atoll.syncer import SyncerError
from atoll.syncer.merger.on_ray import _Actor
from atoll.syncer.merger.orders import MergerSetup
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from syncer.client import SECRET, layout_of, settings_of

ALONE = ["unshare", "-r", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
"""Ray listens on all addresses, and its processes outlive their parent."""


def refusal(root: Path, address: str, is_shared: bool = True) -> str:
    options = SyncerOptions(root, SECRET, new=True, uses_mailbox=is_shared)
    with pytest.raises(SyncerError) as refused:
        SyncerService(settings_of(ray=address), options).start()
    assert not any(root.iterdir())
    return str(refused.value)


def test_run_on_a_server_is_told_to_move(tmp_path: Path) -> None:
    assert "`atoll move`" in refusal(tmp_path, "auto", is_shared=False)


def test_missing_ray_names_the_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)
    assert "pip install 'ray[client]'" in refusal(tmp_path, "auto")


def test_actor_that_cannot_see_the_run_says_so(tmp_path: Path) -> None:
    FolderBlobs(tmp_path).create("log/000000000005", b"an entry")
    setup = MergerSetup(layout_of().to_dict(), "bf16", 0, 1, str(tmp_path), "", 0, 1)
    for last_entry in (4, 5):  # a snapshot may have deleted the entry meanwhile
        assert _Actor(setup, f"log/{last_entry:012d}", {}).call("ping") == ""
    old_copy = _Actor(setup, "log/000000000006", {})
    assert "mount that folder at the same path" in old_copy.call("ping").sentence


@pytest.mark.heavy
@pytest.mark.parametrize("address", ["127.0.0.1:{}", "ray://127.0.0.1:{}", "127.0.0.1:port"])
def test_missing_cluster_says_how_to_start_one(tmp_path: Path, address: str) -> None:
    pytest.importorskip("ray", reason="needs the extra 'ray'")
    assert "`ray start --head`" in refusal(tmp_path, address.format(free_port()))


@pytest.mark.heavy
@pytest.mark.timeout(1000)
def test_run_loses_nothing_if_a_machine_is_removed_during_a_merge(tmp_path: Path) -> None:
    pytest.importorskip("ray", reason="needs the extra 'ray'")
    has_tools = shutil.which("unshare") and shutil.which("ip")
    if not has_tools or subprocess.run([*ALONE, "true"], check=False).returncode:
        pytest.skip("needs Linux namespaces, and the command `ip`")
    program = [sys.executable, str(Path(__file__).with_name("ray_cluster.py")), str(tmp_path)]
    with tempfile.TemporaryDirectory() as short:  # the path of a socket can't be long
        environment = os.environ | {
            warm.ADDRESS: "",
            "HOME": short,
            "RAY_TMPDIR": short,
            "RAY_worker_register_timeout_seconds": "600",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # makes Ray use the loopback address
            "RAY_USAGE_STATS_ENABLED": "0",
        }
        command = [*ALONE, "sh", "-c", 'ip link set lo up && "$@"', "sh", *program]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=900, check=False
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "starting again with new mergers" in done.stderr
