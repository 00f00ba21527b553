"""Learners and a syncer that only share a store. Here it is a folder, in CI also a bucket."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

import msgspec
import pytest
import torch
from torch import nn

import atoll
from atoll.common.links import conversation
from atoll.common.links.bulk_connection import Request
from atoll.common.links.endpoint import endpoint_of, find_invite
from atoll.common.protocol.constants import HISTORY, PROTOCOL, STATUS
from atoll.common.protocol.invite import INVITE, Invite, invite_to, text_of
from atoll.common.protocol.letters import (
    IN,
    MAX_OPEN,
    TO,
    Asked,
    Letter,
    Postbox,
    Reply,
    folder_of,
    open_letter,
    seal,
)
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.protocol.passes import Pass, Role, issue
from atoll.common.store import StoreError, listing
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.interface import ANY, Blobs
from atoll.common.store.log.entries import Revoked
from atoll.common.store.log.identity import RUN_ID
from atoll.common.store.log.reader import read_run
from atoll.common.syncer_client import UnreachableError, ask_to_revoke, fetch_status
from atoll.learner.errors import JoinError, LearnerOverError
from atoll.learner.first_contact import FirstContact
from atoll.learner.follower import follow_run
from atoll.learner.learner import Learner
from atoll.learner.site_options import SiteOptions
from atoll.syncer import allowance
from atoll.syncer.api import handlers, mailbox, mailbox_sender
from atoll.syncer.api.mailbox_context import SMALL_BYTES
from atoll.tensors.describe import tensors_of
from syncer.client import ROOT, RUN, SECRET, serving, settings_of, until


@pytest.fixture(autouse=True)
def prepared(tmp_path: Path) -> None:
    """Prepare a run like `atoll init --at`."""
    place = tmp_path / RUN
    FolderBlobs(place).create(INVITE, text_of(invite_to(RUN, (), "", SECRET, str(place))))


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """The real pauses save money in a bucket. Here they would only take time."""
    monkeypatch.setattr(conversation, "GAP_S", 0.05)
    monkeypatch.setattr(mailbox_sender, "RETRY_S", 0.05)
    monkeypatch.setattr(FolderBlobs, "poll_s", 0.02)


def model_of(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))


@contextmanager
def joined(place: object, name: str, invite: Invite | None = None) -> Iterator[Learner]:
    options = SiteOptions(join_s=60.0, leave_s=5.0)
    found = invite or find_invite(f"{place}/{RUN}")
    with atoll.join(model_of(1), invite=found, name=name, options=options) as learner:
        yield learner


def train_until(learner: Learner, version: int) -> None:
    """Make steps until every fragment has this version."""
    end_s = time.monotonic() + 60.0
    while (
        min(each.version for each in list(learner._runtime._processes.driver.newest.values()))
        < version
    ):
        assert time.monotonic() < end_s, "nothing is merged"
        time.sleep(0.02)
        assert learner.step(tokens=8), learner.why_over


@pytest.mark.slow
def test_learner_trains_through_the_store_alone(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        with joined(tmp_path, "site-a") as learner:
            train_until(learner, 3)
            with follow_run(find_invite(f"{tmp_path}/{RUN}")) as follower:
                assert min(follower.poll()) >= 3
                theirs = tensors_of(model_of(2))
                follower.load_into(theirs)
                assert all(value.isfinite().all() for value in theirs.values())
        status = until(
            lambda: (
                (found := fetch_status(find_invite(f"{tmp_path}/{RUN}")))
                and not found["live"]
                and found
            ),
            "that it has left",
        )
        assert status["tally"]["merges"] >= 6


@pytest.mark.slow
def test_follower_only_reads_the_store(tmp_path: Path) -> None:
    place = f"{tmp_path}/{RUN}"
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        with joined(tmp_path, "site-a") as learner:
            train_until(learner, 2)
            reader = atoll.follow(model_of(2), invite=place)
            first = reader.refresh()
            train_until(learner, 4)
            assert reader.refresh() > first >= 4
        until(lambda: not FolderBlobs(tmp_path / RUN).names(IN), "the last letters are read")
    before = FolderBlobs(tmp_path / RUN).names("")
    assert reader.refresh() >= atoll.follow(model_of(3), invite=place).refresh() > first
    assert FolderBlobs(tmp_path / RUN).names("") == before, "and no syncer is there"


def test_next_syncer_continues_with_the_same_learners(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        learner = atoll.join(model_of(1), invite=f"{tmp_path}/{RUN}", name="site-a")
        train_until(learner, 2)
    for _ in range(20):
        assert learner.step(tokens=8), "nobody waits for a syncer"
    with serving(tmp_path, settings_of(), uses_mailbox=True):
        train_until(learner, 4)
        assert learner.incarnation == 1, "it is still the same life"
        learner.close()


def test_revoked_learner_ends_and_cannot_join_again(tmp_path: Path) -> None:
    anybody = invite_to(RUN, (), "", SECRET, f"{tmp_path}/{RUN}")
    operator = anybody.with_pass(SECRET, "*", Role.OPERATOR)
    own = anybody.with_pass(SECRET, "site-a", Role.TRUSTED)
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        with joined("", "site-a", own) as it:
            train_until(it, 1)
            ask_to_revoke(operator, "site-a")
            with pytest.raises(LearnerOverError, match="was revoked") as caught:
                until(lambda: not it.step(tokens=8), "that it is over")
            assert not caught.value.retryable
        for name, why in (("site-a", "was revoked"), ("site-b", "this invite is for site-a")):
            with pytest.raises(JoinError, match=why) as refused:
                atoll.join(model_of(1), invite=own, name=name)
            assert not refused.value.retryable
        another = anybody.with_pass(SECRET, "site-a", Role.TRUSTED)
        with joined("", "site-a", another) as it:
            train_until(it, 2)


def post(blobs: Blobs, pass_: Pass, letter: Letter, number: int = 1, token: str = "0") -> Postbox:
    """Write a letter by hand."""
    place = Postbox(folder_of(pass_), "", token)
    blobs.create(place.letter(number), seal(pass_, place.letter(number), letter))
    return place


def reply_to(blobs: Blobs, pass_: Pass, place: Postbox, number: int = 1) -> Reply:
    name = place.reply(number)
    reply = open_letter(pass_, name, until(lambda: blobs.get(name), "the reply"), Reply)
    assert reply is not None
    return reply


def test_invite_of_an_earlier_run_is_refused_with_the_reason(tmp_path: Path) -> None:
    FolderBlobs(tmp_path / RUN).create(RUN_ID, b"another")
    with pytest.raises(JoinError, match="is from an earlier run") as refused:
        atoll.join(model_of(1), invite=f"{tmp_path}/{RUN}", name="site-a")
    assert not refused.value.retryable


def test_bad_files_are_removed_and_hurt_nobody_else(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    blobs, guest = FolderBlobs(tmp_path / RUN), issue(SECRET, "guest")
    names = (Postbox("guest", "guest", f"{token:x}").letter(1) for token in count())
    not_utf8 = msgspec.msgpack.encode({"frame": "XX"}).replace(b"XX", b"\xff\xfe")
    too_deep = b"\x81\xa1x" + 100_000 * b"\x91"
    many = msgspec.msgpack.encode(Letter(asked=(Asked(1, "GET", STATUS),) * 10_000))
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        for text in (not_utf8, too_deep, many, msgspec.msgpack.encode(Letter(heard=-1))):
            name = next(names)
            signature = guest.sign(name.encode() + b"\n" + text)
            blobs.create(name, f"{guest.claim}\n{signature}\n".encode() + text)
        for body in (b"", b"rubbish", seal(guest, "another name", Letter())):
            blobs.create(next(names), body)
        strangers = {f"{IN}/x", f"{IN}/guest/x", f"{IN}/guest/\u00e9/1"}
        for name in strangers:
            blobs.create(name, b"")
        with suppress(StoreError):  # some file systems refuse names that aren't UTF-8
            blobs.create(f"{IN}/guest/\udcff", b"")
            strangers.add(f"{IN}/guest/\udcff")
        until(lambda: set(blobs.names(IN)) == strangers, "that only the letters are gone")
        assert blobs.names(TO) == []
        post(blobs, guest, Letter(heard=10**10, frame="{"))
        with joined(tmp_path, "site-a") as learner:
            train_until(learner, 1)
    assert caplog.text.count("ignored a message in in/guest") == 1
    assert "Traceback" not in caplog.text


@pytest.mark.slow
def test_folder_that_is_flooded_or_stuck_does_not_hold_up_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs, is_over, get = FolderBlobs(tmp_path / RUN), threading.Event(), FolderBlobs.get

    def stuck(blobs: FolderBlobs, name: str, max_bytes: int = ANY) -> bytes | None:
        if name.startswith(f"{IN}/-guest/"):
            is_over.wait()
        return get(blobs, name, max_bytes)

    monkeypatch.setattr(FolderBlobs, "get", stuck)
    monkeypatch.setattr(listing, "PAGE", 20)
    monkeypatch.setattr(mailbox, "MAX_THREADS", 18)
    for token in range(100):  # they come first in a listing
        post(blobs, issue(SECRET, "-guest"), Letter(), token=str(token))
    assert len(listing.by_folder(blobs, IN)["-guest"]) == 20
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        try:
            with joined(tmp_path, "site-a") as learner:
                train_until(learner, 1)
        finally:
            is_over.set()


def test_commands_in_letters_get_the_checks_of_the_network(tmp_path: Path) -> None:
    blobs, guest = FolderBlobs(tmp_path / RUN), issue(SECRET, "guest")
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        for token, (pass_, asked, protocol, status) in enumerate(
            [
                (guest, Asked(1, "GET", f"{ROOT}/settings"), PROTOCOL, 200),
                (guest, Asked(1, "GET", f"{ROOT}/settings"), PROTOCOL - 1, 426),
                (guest, Asked(1, "GET", f"{ROOT}x/settings"), PROTOCOL, 404),
                (guest, Asked(1, "POST", f"{ROOT}/stop", ticket="x"), PROTOCOL, 403),
                (guest, Asked(1, "POST", f"{ROOT}/%73top"), PROTOCOL, 404),
                (guest, Asked(1, "POST", f"{ROOT}/evaluation?loss=9"), PROTOCOL, 403),
                (guest.watch_only(), Asked(1, "PUT", f"{ROOT}/layout"), PROTOCOL, 403),
                (issue(SECRET, "late", Role.LEARNER, 1), Asked(1, "GET", STATUS), PROTOCOL, 403),
            ]
        ):
            place = post(blobs, pass_, Letter(asked=(asked,), protocol=protocol), token=str(token))
            assert reply_to(blobs, pass_, place).answered[0].status == status, asked
        place = post(blobs, guest.watch_only(), Letter(frame="{}"), token="a")
        refused = reply_to(blobs, guest.watch_only(), place).refused
        assert refused is not None and b"only allows watching" in refused.body


def test_guest_cannot_touch_another_postbox(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    blobs, boss = FolderBlobs(tmp_path / RUN), issue(SECRET, "*", Role.OPERATOR)
    guest = issue(SECRET, "guest")
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        theirs = post(blobs, boss, Letter())
        reply_to(blobs, boss, theirs)
        for name in (theirs.letter(2), theirs._replace(token="1").letter(1)):
            blobs.create(name, seal(guest, name, Letter(heard=1)))
        own = post(blobs, guest, Letter(heard=1))  # with the same token
        reply_to(blobs, guest, own, 2)
        until(lambda: not blobs.names(IN), "that they are read")
        assert blobs.names(f"{TO}/{theirs.folder}") == [theirs.reply(1)]
    assert f"ignored a message in in/{theirs.folder}" in caplog.text


def test_order_runs_once_however_often_its_letters_are_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs, copies, create = FolderBlobs(tmp_path / RUN), dict[str, bytes](), FolderBlobs.create
    operator = find_invite(f"{tmp_path}/{RUN}").with_pass(SECRET, "*", Role.OPERATOR)

    def overheard(blobs: FolderBlobs, name: str, body: bytes) -> bool:
        if name.startswith(IN) and b"/revoke" in body:
            copies[name] = body
        return create(blobs, name, body)

    def replay() -> None:
        for name, body in [*copies.items()] * 2:
            create(blobs, name, body)
            until(lambda: not blobs.names(IN), "that it is read")
        assert fetch_status(operator)

    monkeypatch.setattr(FolderBlobs, "create", overheard)
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        ask_to_revoke(operator, "site-a")
        replay()
    with serving(tmp_path, settings_of(), uses_mailbox=True):
        replay()
    assert len(copies) >= 2
    assert [each.name for each in read_run(blobs).facts if isinstance(each, Revoked)] == ["site-a"]


def test_order_that_a_takeover_interrupts_is_not_repeated_and_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs, create = FolderBlobs(tmp_path / RUN), FolderBlobs.create
    operator = find_invite(f"{tmp_path}/{RUN}").with_pass(SECRET, "*", Role.OPERATOR)

    def revoked() -> int:
        return sum(isinstance(each, Revoked) for each in read_run(blobs).facts)

    def mute(blobs: FolderBlobs, name: str, body: bytes) -> bool:
        if name.startswith(TO) and revoked():
            raise StoreError("503 Slow Down")
        return create(blobs, name, body)

    monkeypatch.setattr(conversation, "REPEAT_S", 0.5)
    with ThreadPoolExecutor(1) as pool:
        with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
            monkeypatch.setattr(FolderBlobs, "create", mute)
            order = pool.submit(ask_to_revoke, operator, "site-a")
            until(revoked, "the revocation")
        monkeypatch.setattr(FolderBlobs, "create", create)
        with (
            serving(tmp_path, settings_of(), uses_mailbox=True),
            pytest.raises(UnreachableError, match="may not have been carried out"),
        ):
            order.result()
    assert revoked() == 1


def test_processes_of_a_guest_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(allowance, "MAX_CONNECTIONS", 3)
    blobs, guest = FolderBlobs(tmp_path / RUN), issue(SECRET, "guest")
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True) as service:
        for token in range(8):
            post(blobs, guest, Letter(), token=str(token))
        until(lambda: not blobs.names(IN), "that they are read")
        assert len(service._api._mailbox.senders) == 3


def test_slow_commands_do_not_block_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "POLL_S", 1000.0)
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        waits = [Asked(number, "GET", f"{HISTORY}?after=1e15") for number in range(MAX_OPEN)]
        post(FolderBlobs(tmp_path / RUN), issue(SECRET), Letter(asked=tuple(waits)))
        with joined(tmp_path, "site-a") as learner:
            train_until(learner, 1)


def test_large_tokenizer_travels_both_ways(tmp_path: Path) -> None:
    files = ModelFiles({"tokenizer.json": json.dumps({"vocab": 4 * SMALL_BYTES * "a"})})
    endpoint = replace(endpoint_of(find_invite(f"{tmp_path}/{RUN}")), learner="site-a")
    with (
        serving(tmp_path, settings_of(), new=True, uses_mailbox=True),
        closing(FirstContact(endpoint, time.monotonic() + 60.0)) as contact,
    ):
        contact.send_model_files(files)
        assert contact.model_files().texts == files.texts


@pytest.mark.slow
def test_reply_that_cannot_be_written_is_written_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create, failures = FolderBlobs.create, [StoreError("503 Slow Down")] * 2

    def flaky(blobs: FolderBlobs, name: str, body: bytes) -> bool:
        if name.startswith(TO) and failures:
            raise failures.pop()
        return create(blobs, name, body)

    monkeypatch.setattr(FolderBlobs, "create", flaky)
    with (
        serving(tmp_path, settings_of(), new=True, uses_mailbox=True),
        joined(tmp_path, "site-a") as learner,
    ):
        train_until(learner, 1)
        failures.append(StoreError("503 Slow Down"))
        train_until(learner, 4)
        assert not failures


def test_learner_whose_reply_was_deleted_gets_another_when_it_reconnects(tmp_path: Path) -> None:
    blobs, pass_ = FolderBlobs(tmp_path / RUN), issue(SECRET)
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        for number in (1, 2):
            place = post(blobs, pass_, Letter(), number)
            reply_to(blobs, pass_, place)
            blobs.delete([place.reply(1)])


def test_learner_that_reconnects_while_a_reply_is_being_written_gets_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs, pass_ = FolderBlobs(tmp_path / RUN), issue(SECRET)
    create, may_return = FolderBlobs.create, threading.Event()

    def slow_to_return(blobs: FolderBlobs, name: str, body: bytes) -> bool:
        is_new = create(blobs, name, body)
        if name.startswith(TO):
            may_return.wait()
        return is_new

    monkeypatch.setattr(FolderBlobs, "create", slow_to_return)
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        try:
            place = post(blobs, pass_, Letter(), 1)
            reply_to(blobs, pass_, place)
            blobs.delete([place.reply(1)])
            post(blobs, pass_, Letter(), 2)
            until(lambda: not blobs.names(IN), "that the second letter is read")
        finally:
            may_return.set()
        reply_to(blobs, pass_, place)


def test_silent_process_is_forgotten_and_its_replies_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mailbox_sender, "ALIVE_S", 0.5)
    monkeypatch.setattr(mailbox, "SWEEP_S", 0.5)
    blobs, pass_ = FolderBlobs(tmp_path / RUN), issue(SECRET)
    with serving(tmp_path, settings_of(), new=True, uses_mailbox=True):
        reply_to(blobs, pass_, post(blobs, pass_, Letter()))
        monkeypatch.setattr(mailbox_sender, "SILENT_S", 0.5)  # only now, or we might miss the reply
        until(lambda: not blobs.names(TO), "the sweep")


def test_crash_of_a_thread_fails_all_commands_and_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(conversation, "check_run", lambda *_: 1 / 0)
    invite, told = invite_to(RUN, (), "", SECRET, str(tmp_path)), list[object]()
    talk = conversation.Conversation(endpoint_of(invite), told.append)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            talk.ask(Request("GET", STATUS), limit_s=5.0)
    talk.close(5.0)
    assert [type(item) for item in told] == [ZeroDivisionError]
