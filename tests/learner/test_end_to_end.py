"""Whole runs with real processes, some of which are killed and come back."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest
import torch
from torch import nn

import atoll
import forked
from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.rate_limit import RateLimit
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import Invite, invite_to, write_invite
from atoll.common.protocol.passes import new_secret
from atoll.common.protocol.tls import make_certificate, write_credentials
from atoll.common.syncer_client import fetch_status
from atoll.core.troubles import OUTLIER, sentence
from atoll.launcher.config.ports import free_port
from atoll.launcher.model.sources import from_syncer
from atoll.learner.follower import follow_run
from atoll.learner.site_options import SiteOptions
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather
from forked import Process
from syncer.client import RUN, SECRET, Client, serving, settings_of, until

ROOT = Path(__file__).resolve().parents[2]
ISLAND = Path(__file__).with_name("island_process.py")
SERVE = ROOT / "tests" / "syncer" / "serve.py"
LIMIT_S = 60.0
SETTINGS: dict[str, Any] = {
    "run": {"run": "reef", "budget_tokens": 10**9},
    "protocol": {"M": 2, "P": 2, "H": 8, "K": 1, "beat_s": 0.2, "silence_s": 1.0, "retry_s": 0.1},
}


class World:
    """One syncer and the processes around it."""

    def __init__(self, home: Path, tls: bool):
        self.home = home
        self.certificate = make_certificate("reef", ["127.0.0.1"]) if tls else None
        if self.certificate is not None:
            write_credentials(self.certificate, home / "server.pem", home / "server.key")
        self.secret = new_secret()
        self.processes: dict[str, Process] = {}
        self.invite: Invite | None = None
        self.stop_file = home / "stop"
        self.write_settings(SETTINGS)
        secret = home / "secret"
        secret.write_text(self.secret.reveal())
        secret.chmod(0o600)

    def write_settings(self, settings: dict[str, Any]) -> None:
        (self.home / "settings.json").write_text(json.dumps(settings))

    def start_syncer(self, new: bool, port: int = 0) -> None:
        plain = json.loads((self.home / "settings.json").read_text())
        # A port that the system picks could go to somebody else during a restart.
        plain["service"] = {"port": port or free_port()}
        (self.home / "settings.json").write_text(json.dumps(plain))
        command = [str(SERVE), "--root", str(self.home / "runs")]
        command += ["--settings", str(self.home / "settings.json")]
        command += ["--secret-file", str(self.home / "secret"), *(["--new"] if new else [])]
        if self.certificate is not None:
            command += ["--tls-certificate", str(self.home / "server.pem")]
            command += ["--tls-key", str(self.home / "server.key")]
        process = self._start("syncer", command)
        assert process.stdout is not None
        ready = json.loads(process.stdout.readline())
        if self.invite is None:
            address = Address("127.0.0.1", ready["port"])
            ca_pem = self.certificate.certificate_pem if self.certificate is not None else ""
            self.invite = invite_to("reef", (address,), ca_pem, self.secret)
            write_invite(self.home / "run.invite", self.invite)

    def start_island(self, name: str) -> None:
        record = self.home / f"{name}.jsonl"
        command = [str(ISLAND), str(self.home / "run.invite"), name]
        self._start(name, [*command, str(self.stop_file), str(record)])

    def _start(
        self, name: str, command: list[str], more: Mapping[str, str] = MappingProxyType({})
    ) -> Process:
        with (self.home / f"{name}.log").open("ab") as log:
            out = None if name == "syncer" else log
            self.processes[name] = forked.python(command, out, log, more)
        return self.processes[name]

    def kill(self, name: str) -> None:
        with self.processes.pop(name) as process:
            process.kill()

    def status(self) -> dict[str, Any]:
        assert self.invite is not None
        connection = BulkConnection(endpoint_of(self.invite), RateLimit())
        try:
            plain: dict[str, Any] = json.loads(connection.ask(Request("GET", "/api/status")))
        finally:
            connection.close()
        return plain

    def versions(self) -> list[int]:
        return [each["version"] for each in self.status().get("fragments", [])] or [-1]

    def records(self, name: str) -> list[Any]:
        path = self.home / f"{name}.jsonl"
        lines = path.read_text().splitlines() if path.exists() else []
        return [json.loads(line) for line in lines]

    def installed(self, name: str) -> dict[tuple[int, int], str]:
        return {(r[0], r[1]): r[2] for r in self.records(name) if isinstance(r, list)}

    def wait(self, what: str, until: Callable[[], object], limit_s: float = LIMIT_S) -> None:
        deadline_s = time.monotonic() + limit_s
        while not until():
            assert time.monotonic() < deadline_s, f"{what} never came:\n{self.logs()}"
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} ended:\n{self.logs()}"
            time.sleep(0.05)

    def logs(self) -> str:
        return "\n".join(
            f"--- {path.name}\n{path.read_text()[-3000:]}" for path in self.home.glob("*.log")
        )


@pytest.fixture
def world(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[World]:
    made = World(tmp_path, tls="under_tls" in request.node.name)
    made.write_settings(SETTINGS | getattr(request, "param", {}))
    made.start_syncer(new=True)
    yield made
    for name in list(made.processes):
        made.kill(name)


def test_next_learner_completes_version_0_if_the_first_one_dies(tmp_path: Path) -> None:
    """The next learner has other initial weights, and sends the missing fragments."""
    torch.manual_seed(1)
    first, next_one = nn.Linear(16, 8), nn.Linear(16, 8)
    layout = Layout.from_module(first, 2)
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        gone = Client(port, layout=layout)
        gone.bring_layout()
        gone.hello()
        gone.await_initialise()
        brought = gather(layout, 0, tensors_of(first))
        gone.initial({0: brought})
        gone.close()
        invite = invite_to(RUN, (Address("127.0.0.1", port),), "", SECRET)
        rest = gather(layout, 1, tensors_of(next_one))
        options = SiteOptions(join_s=20.0)
        with atoll.join(next_one, invite=invite, name="a", options=options):
            held = [gather(layout, p, tensors_of(next_one)) for p in range(2)]
    assert all(map(torch.equal, held, [brought, rest]))


@pytest.mark.slow
def test_joining_with_a_large_model_may_take_longer_than_the_limit(tmp_path: Path) -> None:
    """Only time without progress counts. Here the initial weights take 4 s, half a second each."""
    model = nn.Sequential(*(nn.Linear(512, 1024, bias=False) for _ in range(8)))
    with serving(tmp_path, settings_of(P=8), new=True) as service:
        invite = invite_to(RUN, (Address("127.0.0.1", service.address.port),), "", SECRET)
        options = SiteOptions(join_s=2.5, max_up_mbit_s=32.0)
        began_s = time.monotonic()
        atoll.join(model, invite=invite, name="a", options=options).close(0.0)
        assert time.monotonic() - began_s > options.join_s


@pytest.mark.slow
def test_loop_that_ends_on_a_thin_link_gets_the_time_to_send_its_work(tmp_path: Path) -> None:
    """An upload of the whole model takes two seconds, far more than `leave_s`."""
    model = nn.Sequential(*(nn.Linear(128, 128, bias=False) for _ in range(2)))
    options = SiteOptions(leave_s=0.2, max_up_mbit_s=0.26)
    with serving(tmp_path, settings_of(), new=True) as service:
        invite = invite_to(RUN, (Address("127.0.0.1", service.address.port),), "", SECRET)
        with atoll.join(model, invite=invite, name="a", options=options) as learner:
            for _ in range(60):
                for parameter in model.parameters():
                    parameter.detach().add_(1e-3)
                time.sleep(0.05)
                learner.step(tokens=1)
        state = service.driver.open_run().state
        until(lambda: state.tokens_in_model == 60, "all of its steps")


def test_sites_with_the_same_pretrained_model_do_not_download_it(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(M=3), new=True) as service:
        invite = invite_to(RUN, (Address("127.0.0.1", service.address.port),), "", SECRET)
        for name, seed in (("first", 1), ("same", 1), ("other", 2)):
            torch.manual_seed(seed)
            model = nn.Linear(1000, 500)
            with atoll.join(model, invite=invite, name=name, options=SiteOptions(join_s=20.0)):
                num_bytes = fetch_status(invite)["learners"][name]["bytes_out"]
            assert (num_bytes > 1e6) == (name == "other")


def test_site_whose_pretrained_model_was_replaced_says_so(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The first learner forgot to load the pretrained model. New layers differ in any case."""
    new, same, pretrained = (nn.Sequential(nn.LayerNorm(32), nn.Linear(32, 8)) for _ in range(3))
    nn.init.normal_(pretrained.get_parameter("0.weight"))
    with serving(tmp_path, settings_of(), new=True) as service:
        invite = invite_to(RUN, (Address("127.0.0.1", service.address.port),), "", SECRET)
        for name, model in {"new": new, "same": same, "pretrained": pretrained}.items():
            atoll.join(model, invite=invite, name=name).close(0.0)
    said = [each.message for each in caplog.records if "weights were replaced" in each.message]
    assert [each.split(":")[0] for each in said] == ["pretrained"]


@pytest.mark.slow
def test_batch_norm_statistics_are_exact_with_every_codec(
    tmp_path: Path,
) -> None:
    """Variances differ by a factor of a billion, within one fragment in int4."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(4, momentum=0.9), nn.Linear(4, 8))
    batch = torch.randn(64, 4) * torch.tensor([0.01, 0.1, 1.0, 300.0])
    settings = settings_of()
    merge = replace(settings.merge, downlink_codec="int4")
    with serving(tmp_path, replace(settings, uplink="int4", merge=merge), new=True) as service:
        invite = invite_to(RUN, (Address("127.0.0.1", service.address.port),), "", SECRET)
        with atoll.join(model, invite=invite, name="a") as learner:

            def is_merged() -> bool:
                model(batch)
                learner.step(tokens=1)
                time.sleep(0.002)
                return min(each["version"] for each in fetch_status(invite)["fragments"]) > 9

            until(is_merged, "ten merges")
        published = dict(from_syncer(invite).tensors)
    assert torch.allclose(published["0.running_var"], batch.var(0), rtol=0.02)
    assert torch.allclose(published["0.running_mean"], batch.mean(0), rtol=0.02)


@pytest.mark.slow
def test_killed_learner_comes_back_and_is_merged(world: World) -> None:
    world.start_island("ann")
    world.start_island("bob")
    world.wait("the first merges", lambda: min(world.versions()) >= 2 and _both(world))

    world.kill("bob")
    before = max(world.versions())
    world.wait("merges without bob", lambda: min(world.versions()) >= before + 2)
    world.start_island("bob")
    world.wait("bob's second life", lambda: _lives(world, "bob") == 2)
    back = max(world.versions())
    world.wait("merges with bob", lambda: _common(world, back + 1) >= 2)

    ann, bob = world.installed("ann"), world.installed("bob")
    for key in ann.keys() & bob.keys():
        assert ann[key] == bob[key], "both hold the same bytes of the same version"
    assert _merged_learners(world) == {"ann", "bob"}
    assert world.invite is not None
    with follow_run(world.invite, LIMIT_S) as follower:
        assert min(follower.poll(LIMIT_S)) > before
        assert follower.poll(LIMIT_S) >= follower.versions
    _leave(world)


@pytest.mark.slow
@pytest.mark.parametrize(
    "world", [{"protocol": {**SETTINGS["protocol"], "K": "all"}}], indirect=True, ids=["K=all"]
)
def test_broken_device_of_one_learner_does_not_harm_the_model(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    assert world.invite is not None
    world.start_island("ann")
    model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
    options = SiteOptions(join_s=LIMIT_S)
    with atoll.join(model, invite=world.invite, name="bob", options=options) as learner:

        def is_found_out() -> bool:
            with torch.no_grad():
                for each in model.parameters():
                    each.add_(1e9 * torch.randn_like(each))
            learner.step(tokens=8)
            return any("refused bob: " in note for note in world.status()["notes"])

        world.wait("a word on bob's work", is_found_out)
        words = sentence(OUTLIER, ["bob"])
        assert words in world.status()["degraded"]
        world.wait("the same words to bob", lambda: words in caplog.text)
    with follow_run(world.invite, LIMIT_S) as follower:
        follower.poll(LIMIT_S)
        published = [follower._held[p].values for p in range(2)]
    assert max(float(each.abs().max()) for each in published) < 100


@pytest.mark.slow
def test_killed_syncer_comes_back_and_merges_with_tls(world: World) -> None:
    world.start_island("ann")
    world.start_island("bob")
    world.wait("the first merges", lambda: min(world.versions()) >= 2 and _both(world))
    assert world.invite is not None
    port = world.invite.addresses[0].port
    world.kill("syncer")
    seen = max(version for _, version in world.installed("ann"))
    world.start_syncer(new=False, port=port)
    world.wait("merges after the restart", lambda: min(world.versions()) >= seen + 2)
    world.wait("installs after the restart", lambda: _common(world, seen + 1) >= 2)
    assert (_lives(world, "ann"), _lives(world, "bob")) == (1, 1), "the sessions go on"
    _leave(world)


def _leave(world: World) -> None:
    """Let all learners leave and send their remaining work."""
    world.stop_file.touch()
    for name in ("ann", "bob"):
        with world.processes.pop(name) as process:
            assert process.wait(LIMIT_S) == 0, world.logs()
        assert world.records(name)[-1] == {"left": name}


def _both(world: World) -> bool:
    return bool(world.installed("ann")) and bool(world.installed("bob"))


def _lives(world: World, name: str) -> int:
    return len([1 for r in world.records(name) if isinstance(r, dict) and "joined" in r])


def _common(world: World, from_version: int) -> int:
    both = world.installed("ann").keys() & world.installed("bob").keys()
    return len([1 for _, version in both if version >= from_version])


def _merged_learners(world: World) -> set[str]:
    return set(world.status()["learners"])
