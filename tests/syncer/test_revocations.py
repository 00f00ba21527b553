"""Revoked and expired passes."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest

from atoll.common.protocol.passes import Role, issue
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.common.syncer_client import ask_to_revoke
from atoll.syncer.revocations import revocations_in
from faulty_disk import Faults, FaultyDisk
from syncer.client import (
    ROOT,
    RUN,
    SECRET,
    Client,
    Http,
    begun,
    operators_invite,
    serving,
    settings_of,
    until,
)

FOR_LOOKING = ["/api/status", "/api/history?after=0", "/metrics"]


@pytest.mark.parametrize("path", FOR_LOOKING)
def test_revoked_or_expired_pass_cannot_watch(tmp_path: Path, path: str) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        learner = begun(port)
        guest = issue(SECRET, "guest", Role.LEARNER)
        late = issue(SECRET, "late", Role.OBSERVER, ends=int(time.time()) - 1)
        # Under the name of another machine, as those of this one may look without a pass.
        http = Http(port)

        def seen_with(authorization: str) -> int:
            headers = {"Authorization": authorization, "Host": "reef.example.org"}
            return http.ask("GET", path, headers=headers).status

        assert seen_with(guest.authorization) == seen_with(guest.watch_only().authorization) == 200
        assert seen_with(late.authorization) == 403
        ask_to_revoke(operators_invite(port), "guest")
        until(lambda: seen_with(guest.authorization) == 403, "that it is revoked")
        assert seen_with(guest.watch_only().authorization) == 403, "a page's address is one, too"
        assert seen_with(issue(SECRET, "guest").authorization) == 200, "a new one is good"
        http.close()
        learner.leave()


def test_pass_for_a_pattern_limits_learners_at_a_time(tmp_path: Path) -> None:
    two = issue(SECRET, "gpu-*", learners=2)
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        first = begun(port, "gpu-1")
        second, third = (Client(port, name, pass_=two) for name in ("gpu-2", "gpu-3"))
        second.hello()
        third.greet()
        refused = third.await_refusal()
        assert (refused.refused, refused.final) == ("full", False)
        assert "`atoll invite RUN 'gpu-*' --sites 4`" in refused.why
        other = Client(port, "cpu-1")
        other.hello()
        second.leave()
        third.await_welcome()  # it has asked again, over the same connection
        for each in (third, other, first):
            each.leave()


def test_revoked_name_is_also_refused_in_messages(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        client = begun(port)
        liar = Client(port, "gpu-1", pass_=issue(SECRET, "gpu-*"))
        ask_to_revoke(operators_invite(port), "gpu-1")
        until(lambda: "gpu-1" in service.driver.context.revocations, "the revocation")
        liar.greet()
        refused = liar.await_refusal()
        assert (refused.refused, refused.final) == ("revoked", True)
        liar.close()
        client.leave()


def test_revoked_sites_are_no_longer_missing(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        client = begun(port)
        sites = [Client(port, name) for name in ("gpu-1", "gpu-2", "cpu-1")]
        for site in sites:
            site.hello()
        for site in sites:
            site.say(leaving="it crashed", is_done=False)
            site.close()
        state = service.driver.run.state
        until(lambda: len(state.workload.missing) == 3, "the missing sites")
        ask_to_revoke(operators_invite(port), "gpu-*")
        until(lambda: [*state.workload.missing] == ["cpu-1"], "that only one is missing")
        client.leave()


def test_revocation_does_not_depend_on_the_syncers_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The invite was made while the clock was an hour ahead, or on a machine whose clock is."""
    now_s = time.time()
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now_s + 3600)
        early = issue(SECRET, "guest")
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        client, guest = begun(port), Client(port, "guest", pass_=early)
        guest.hello()
        headers = {"Authorization": early.authorization}
        for _ in range(2):  # the second time it isn't connected, and must stay revoked
            ask_to_revoke(operators_invite(port), "guest")
            assert client.http.ask("GET", "/metrics", headers=headers).status == 403
        guest.close()
        client.leave()


def test_revocation_that_cannot_be_saved_is_not_confirmed(tmp_path: Path) -> None:
    disk = FaultyDisk(tmp_path / "graveyard")
    with serving(tmp_path / "runs", settings_of(), new=True, disk=disk) as service:
        port = service.address.port
        client, guest = begun(port), issue(SECRET, "guest")
        disk.faults = Faults(room_bytes=0)
        until(lambda: client.http.status()["trouble"], "that the disk is full")
        with pytest.raises(ValueError, match="disk full"):
            ask_to_revoke(operators_invite(port), "guest")
        headers = {"Authorization": guest.authorization}
        assert client.http.ask("GET", "/metrics", headers=headers).status == 403
        disk.faults = Faults()
        until(
            lambda: revocations_in(read_run(blobs_of(tmp_path / "runs", RUN))), "that it is saved"
        )
        client.leave()


def test_revoking_the_general_invite_spares_the_others(tmp_path: Path) -> None:
    passes = [issue(SECRET), issue(SECRET, "b", Role.TRUSTED)]
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        begun(port).leave()
        ask_to_revoke(operators_invite(port), "*")
        until(lambda: "*" in service.driver.context.revocations, "the revocation")
        with closing(Http(port)) as http:
            headers = [{"Authorization": each.authorization, "Host": "reef"} for each in passes]
            answers = [http.ask("GET", "/api/status", headers=each) for each in headers]
        assert [answer.status for answer in answers] == [403, 200]


@pytest.mark.parametrize("order", ["revoke?name=a", "retire?learner=a"])
def test_trusted_site_cannot_remove_another(tmp_path: Path, order: str) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        begun(service.address.port, "a").leave()
        for role, status in ((Role.TRUSTED, 403), (Role.OPERATOR, 202)):
            with closing(Http(service.address.port, name="b", role=role)) as http:
                assert http.ask("POST", f"{ROOT}/{order}").status == status


def test_pattern_cannot_take_the_name_of_a_connected_site(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        owner = begun(service.address.port, "gpu-1")
        with closing(Client(service.address.port, "gpu-1", pass_=issue(SECRET, "gpu-*"))) as liar:
            liar.greet()
            assert liar.await_refusal().refused == "other_invite"
        owner.leave()
