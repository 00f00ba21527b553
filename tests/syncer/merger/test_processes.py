"""Mergers as processes: with real learners, and when they or their syncer are killed."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import cast

import pytest
import torch
from torch import nn

import atoll
import warm
from atoll.common import machine
from atoll.common.protocol.invite import invite_to, read_invite
from atoll.common.protocol.tls import make_certificate, server_context, write_credentials
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.common.syncer_client import fetch_status
from atoll.launcher.config.ports import free_port
from atoll.launcher.model.sources import from_syncer
from atoll.syncer.merger import MergerLost, pool
from atoll.syncer.merger.pool import MergerPool, PoolOptions
from atoll.syncer.merger.process import MergerProcess
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.syncer.settings import settings_from
from cli.served import command
from syncer.client import RUN, SECRET, Client, layout_of, operators_invite, serving, until
from syncer.merger import counting
from syncer.merger.counting import LIMIT_S, Counter
from syncer.processes import running, syncer

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]


def mergers_of(pid: int) -> list[int]:
    found, pid = [], warm.fork_of(pid)
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_child = f"\nPPid:\t{pid}\n" in (entry / "status").read_text()
            if is_child and b"atoll.syncer.merger.process" in (entry / "cmdline").read_bytes():
                found.append(int(entry.name))
    return found


def is_running(pid: int) -> bool:
    with suppress(OSError):
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    return False


def classifier() -> nn.Module:
    layers = [nn.Linear(16, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(128, 4))


def examples(num: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Far from zero, so that a model with wrong statistics can only guess."""
    inputs = torch.randn(num, 16)
    return 20 + 3 * inputs, inputs[:, :4].argmax(1)


@pytest.mark.extended
def test_export_has_learned_from_two_learners_and_two_mergers_over_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "num_cores", lambda: 2)
    made, files = make_certificate(RUN, ["127.0.0.1"]), (tmp_path / "pem", tmp_path / "key")
    write_credentials(made, *files)
    plain = {
        "run": {"run": RUN, "budget_tokens": 10**9},
        "protocol": {"M": 2, "K": 1, "P": 2, "H": 16},
        # Outer momentum would move the model on while the learners stand still below, and how far
        # depends on the length of the rounds, that is, on this machine's load.
        "outer": {"lr": 1.0, "momentum": 0.0},
        "service": {"snapshot_every_merges": 10},
        "tile_numel": 256,
    }
    options = {"new": True, "tls": server_context(*files)}
    with serving(tmp_path, settings_from(plain), **options) as service, ExitStack() as stack:
        invite, sites = invite_to(RUN, (service.address,), made.certificate_pem, SECRET), []

        def train() -> None:
            time.sleep(0.03)  # the syncer is in this process too
            for model, optimizer, learner in sites:
                inputs, labels = examples(64)
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(inputs), labels).backward()
                optimizer.step()
                learner.step(tokens=64)

        for name, goal in (("early", 8), ("late", 24)):
            model = classifier()
            optimizer = torch.optim.Adam(model.parameters(), 3e-3)
            learner = stack.enter_context(atoll.join(model, optimizer, invite=invite, name=name))
            sites.append((model, optimizer, learner))
            until(lambda g=goal: train() or service.counts.merges >= g, "merges", LIMIT_S)
        # Running statistics trail weights that still move, on one machine too.
        for _, optimizer, _ in sites:
            optimizer.param_groups[0]["lr"] = 0.0
        until(lambda: train() or service.counts.merges >= 36, "the model to settle", LIMIT_S)
        assert len(mergers_of(os.getpid())) == 2 and service.counts.snapshots

        def has_both() -> bool:  # with K = 1, a round may close without one of them
            learners = fetch_status(invite).get("learners", {}).values()
            return len([learner for learner in learners if learner["merged_in"]]) == 2

        until(lambda: has_both() or train(), "both", LIMIT_S)
        exported = classifier().eval()
        exported.load_state_dict(dict(from_syncer(invite).tensors), strict=False)
    inputs, labels = examples(2000)
    assert (exported(inputs).argmax(1) == labels).float().mean() > 0.9
    assert not mergers_of(os.getpid())


def test_syncer_replaces_killed_mergers_and_merges_all_work_once(tmp_path: Path) -> None:
    arguments = syncer(tmp_path, counting.settings(), "--new")[1:]
    with running([str(Path(__file__).with_name("doomed.py")), *arguments]) as process:
        port, pid = process.ready()["port"], process.popen.pid
        counter = Counter(operators_invite(port))
        with counter.learner:
            counter.train(6)
            assert process.said().count("was killed") == 1
            assert process.ready()["port"] == port
            before = mergers_of(pid)
            os.kill(before[0], signal.SIGKILL)  # the learner isn't training now
            assert process.ready()["port"] == port
            assert not any(map(is_running, before))
            counter.train(4)
            counter.finish(blobs := blobs_of(tmp_path / "runs", RUN))
        # systemd and Slurm signal all processes at once.
        for each in (*(last := mergers_of(pid)), pid):
            os.kill(each, signal.SIGTERM)
        assert process.code() == 0
        assert process.errors().count("starting again with new mergers") == 2
        assert "Traceback" not in process.errors() and " has ended with" not in process.errors()
        assert not any(map(is_running, last)) and read_run(blobs).snapshot


def test_pool_is_not_closed_while_another_thread_still_ends_its_mergers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, close = threading.Event(), MergerProcess.close

    def close_slowly(merger: MergerProcess) -> None:
        has_begun.set()
        time.sleep(0.5)
        close(merger)

    monkeypatch.setattr(MergerProcess, "close", close_slowly)
    monkeypatch.setattr(pool, "num_processes", lambda *_: 2)
    options = PoolOptions(
        FolderBlobs(tmp_path), str(tmp_path), None, "int4", 2, 2, 0, None, False, None, print
    )
    mergers = MergerPool(layout_of(rows=128, tile_numel=256), options)
    killed, other = (cast(MergerProcess, merger).process for merger in mergers.mergers)
    killed.kill()
    assert has_begun.wait(LIMIT_S)
    mergers.close()
    assert not is_running(other.pid)


def test_frozen_merger_is_given_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "PING_S", 0.1)
    monkeypatch.setenv(warm.ADDRESS, "")
    service = SyncerService(counting.settings(), SyncerOptions(tmp_path, SECRET, new=True))
    with ExitStack() as stack:
        stack.callback(service.stop)
        counter = Counter(operators_invite(service.start().port))
        stack.callback(counter.learner.close, 0.0)
        counter.train(2)
        os.kill(mergers_of(os.getpid())[0], signal.SIGSTOP)
        monkeypatch.setattr(pool, "SILENCE_S", 1.0)
        assert service.wait(LIMIT_S)
    assert isinstance(service.error, MergerLost) and "hasn't answered for" in str(service.error)


def test_syncer_gives_up_if_its_mergers_keep_dying(tmp_path: Path) -> None:
    settings = counting.settings()
    with running(syncer(tmp_path, settings, "--new")) as process:
        client = Client(process.ready()["port"], layout=layout_of(rows=128, tile_numel=256))
        with suppress(OSError):
            client.bring_layout()
        client.http.close()

        def kill() -> None:
            with suppress(OSError):  # the syncer has just ended
                for each in mergers_of(process.popen.pid):
                    os.kill(each, signal.SIGKILL)

        until(lambda: kill() or process.popen.poll() is not None, "the end", LIMIT_S)
        assert process.code() == 1 and "mergers keep dying" in process.errors()


@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGINT])
def test_syncer_of_a_large_model_never_loads_torch_and_leaves_no_process(
    tmp_path: Path, ending: signal.Signals
) -> None:
    folder = tmp_path / "reef"
    options = ("--learners", 1, "--steps", 10**6, "--address", f"127.0.0.1:{free_port()}")
    assert command("init", folder, *options) == 0
    # Run files can't set the size of tiles.
    program = "import atoll.tensors.tiles as t; t.TILE_NUMEL = 1024; "
    program += "import atoll.cli; raise SystemExit(atoll.cli.main())"
    arguments = [sys.executable, "-P", "-c", program, "syncer", str(folder), "--json"]
    environment = warm.cold()
    (tmp_path / "msgspec.py").write_text("raise ImportError('this folder is not trusted')")
    with subprocess.Popen(
        arguments, stdout=subprocess.PIPE, env=environment, cwd=tmp_path, process_group=0
    ) as process:
        try:
            assert json.loads(process.stdout.readline())["event"] == "ready"
            counter = Counter(read_invite(folder / "run.invite"))
            with counter.learner:
                counter.train(2)
            assert "libtorch" not in Path(f"/proc/{process.pid}/maps").read_text()
            (merger,) = mergers_of(process.pid)
            os.killpg(process.pid, ending)  # as a terminal does
            assert process.wait(LIMIT_S) == (0 if ending == signal.SIGINT else -ending)
            until(lambda: not is_running(merger), "the end of the merger")
        finally:
            process.kill()
