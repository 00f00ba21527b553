"""Learners and a syncer that only share a store. Here it is a folder, in CI also a bucket."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import torch
from torch import nn

import atoll
from atoll.access.invite import INVITE, Invite, invite_to, text_of
from atoll.access.passes import Role, issue
from atoll.blobs import StoreError
from atoll.blobs.folder import FolderBlobs
from atoll.learner import IslandOptions, JoinError, Learner, LearnerOverError
from atoll.learner.follower import follow_run
from atoll.links.endpoint import find_invite
from atoll.links.letters import IN, NOBODY, TO, Asked, Letter, Postbox, Reply, open_letter, seal
from atoll.links.relay import MAX_PROCESSES
from atoll.run.watcher import ask_to_revoke, fetch_status
from atoll.syncer import pages
from atoll.tensors.describe import tensors_of
from atoll.wire.protocol import HISTORY
from syncer.client import ROOT, RUN, SECRET, serving, settings_of, until


@pytest.fixture(autouse=True)
def prepared(tmp_path: Path) -> None:
    """Prepare a run like `atoll init --at`."""
    place = tmp_path / RUN
    FolderBlobs(place).create(INVITE, text_of(invite_to(RUN, (), "", SECRET, str(place))))


def model_of(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))


@contextmanager
def joined(place: object, name: str, invite: Invite | None = None) -> Iterator[Learner]:
    options = IslandOptions(join_s=60.0, leave_s=5.0)
    found = invite or find_invite(f"{place}/{RUN}")
    with atoll.join(model_of(1), invite=found, name=name, options=options) as learner:
        yield learner


def train_until(learner: Learner, version: int) -> None:
    """Make steps until every fragment has this version."""
    end_s = time.monotonic() + 60.0
    while min(each.version for each in list(learner._processes.driver.newest.values())) < version:
        assert time.monotonic() < end_s, "nothing is merged"
        time.sleep(0.02)
        assert learner.step(tokens=8), learner.why_over


def test_learner_trains_through_the_store_alone(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True, letters=True):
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


def test_follower_only_reads_the_store(tmp_path: Path) -> None:
    place = f"{tmp_path}/{RUN}"
    with serving(tmp_path, settings_of(), new=True, letters=True):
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
    with serving(tmp_path, settings_of(), new=True, letters=True):
        learner = atoll.join(model_of(1), invite=f"{tmp_path}/{RUN}", name="site-a")
        train_until(learner, 2)
    for _ in range(20):
        assert learner.step(tokens=8), "nobody waits for a syncer"
    with serving(tmp_path, settings_of(), letters=True):
        train_until(learner, 4)
        assert learner.incarnation == 1, "it is still the same life"
        learner.close()


def test_revoked_learner_ends_and_cannot_join_again(tmp_path: Path) -> None:
    anybody = invite_to(RUN, (), "", SECRET, f"{tmp_path}/{RUN}")
    operator = anybody.with_pass(SECRET, "*", Role.OPERATOR)
    own = anybody.with_pass(SECRET, "site-a", Role.LEARNER)
    with serving(tmp_path, settings_of(), new=True, letters=True):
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
        another = anybody.with_pass(SECRET, "site-a", Role.LEARNER)
        with joined("", "site-a", another) as it:
            train_until(it, 2)


def test_letters_of_strangers_are_removed_and_change_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    blobs, place = FolderBlobs(tmp_path / RUN), Postbox("site-a", "0")
    with serving(tmp_path, settings_of(), new=True, letters=True):
        blobs.create(place.letter(1), b"rubbish")
        forged = find_invite(f"{tmp_path}/{RUN}").pass_
        blobs.create(place.letter(2), seal(forged, "another name", Letter(0, 1, "{}")))
        until(lambda: not blobs.names(IN), "that they are gone")
        assert blobs.names(TO) == []
    assert "its sender's invite is missing" in caplog.text


@pytest.mark.parametrize("way", ["..", "relative", "absolute"])
def test_letter_of_a_guest_cannot_delete_files_of_others(tmp_path: Path, way: str) -> None:
    blobs, place = FolderBlobs(tmp_path / RUN), Postbox("guest", "0")
    own = place.parts("x")
    start = {"..": f"{own}/../../../../../", "relative": "", "absolute": f"{blobs.root}/"}[way]
    log = f"{start}log/000000000001"
    assert blobs.create(f"{own}/0", b"") and blobs.create(f"{own}/1", b"")
    with (
        serving(tmp_path, settings_of(), new=True, letters=True),
        joined(tmp_path, "site-a") as learner,
    ):
        train_until(learner, 1)
        assert blobs.get(log), "the guest's letter names the log"
        path = f"{ROOT}/contributions/guest.1.1/0/commit"
        asked = (
            Asked(1, "POST", path, parts=(log,)),
            Asked(2, "POST", path, parts=(f"{own}/0", log)),  # refused before it gets to the log
            Asked(3, "POST", path, parts=(f"{own}/1",)),
        )
        letter = place.letter(1)
        blobs.create(letter, seal(issue(SECRET, "guest"), letter, Letter(0, asked=asked)))
        until(lambda: blobs.get(f"{own}/1") is None, "that the last request is answered")
    assert blobs.get(log)


def test_guest_cannot_write_into_the_operators_postbox(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    blobs, place = FolderBlobs(tmp_path / RUN), Postbox(NOBODY, "0")
    with (
        serving(tmp_path, settings_of(), new=True, letters=True),
        joined(tmp_path, "site-a") as learner,
    ):
        first, second = place.letter(1), place.letter(2)
        blobs.create(first, seal(issue(SECRET, "*", Role.OPERATOR), first, Letter(0)))
        until(lambda: blobs.get(first) is None, "that it is read")
        stop = Letter(0, asked=(Asked(1, "POST", f"{ROOT}/stop"),))
        blobs.create(second, seal(issue(SECRET, "guest"), second, stop))
        until(lambda: "ignored a message" in caplog.text, "that it is ignored")
        train_until(learner, 3)


def test_invalid_letters_do_not_block_other_learners(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path / RUN)
    with serving(tmp_path, settings_of(), new=True, letters=True):
        for name in (f"{IN}/x", f"{IN}/site-b/x", f"{IN}/site-b/\u00e9/1"):
            blobs.create(name, b"x.learner.1.0.0.0\n\n")
        with suppress(StoreError):  # some file systems refuse names that aren't UTF-8
            blobs.create(f"{IN}/site-b/0/\udcff", b"x.learner.1.0.0.0\n\n")
        far = Postbox("site-b", "0").letter(1)  # it has read more than anybody can write
        blobs.create(far, seal(issue(SECRET, "site-b"), far, Letter(heard=10**15)))
        with joined(tmp_path, "site-a") as learner:
            train_until(learner, 1)


def test_connections_for_letters_of_one_learner_are_limited(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path / RUN)
    with serving(tmp_path, settings_of(), new=True, letters=True) as service:
        for token in range(MAX_PROCESSES + 5):
            name = Postbox("guest", str(token)).letter(1)
            blobs.create(name, seal(issue(SECRET, "guest"), name, Letter(0, link=1, frame="x")))
        until(lambda: not blobs.names(IN), "that they are read")
        links = [each for each in threading.enumerate() if each.name == "atoll-control"]
        assert len(service._relay._callers) == MAX_PROCESSES
        until(lambda: sum(each.is_alive() for each in links) <= 2 * MAX_PROCESSES + 1, "their end")


def test_slow_requests_in_letters_do_not_block_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "LOOK_S", 1000.0)
    blobs = FolderBlobs(tmp_path / RUN)
    with serving(tmp_path, settings_of(), new=True, letters=True):
        name = Postbox("guest", "0").letter(1)
        waits = [Asked(number, "GET", f"{HISTORY}?after=1e15") for number in range(1, 20)]
        blobs.create(name, seal(issue(SECRET, "guest"), name, Letter(0, asked=tuple(waits))))
        with joined(tmp_path, "site-a") as learner:
            train_until(learner, 1)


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
        serving(tmp_path, settings_of(), new=True, letters=True),
        joined(tmp_path, "site-a") as learner,
    ):
        train_until(learner, 1)
        failures.append(StoreError("503 Slow Down"))
        train_until(learner, 4)
        assert not failures


def test_learner_whose_reply_was_deleted_gets_another_when_it_reconnects(tmp_path: Path) -> None:
    blobs, place, pass_ = FolderBlobs(tmp_path / RUN), Postbox("a", "0"), issue(SECRET)
    with serving(tmp_path, settings_of(), new=True, letters=True):
        for link in (1, 2):
            name = place.letter(link)
            blobs.create(name, seal(pass_, name, Letter(heard=0, link=link)))
            until(lambda: blobs.get(place.reply(1)), "the reply that it waits for")
            blobs.delete([place.reply(1)])


def test_refusal_is_answered_even_if_its_parts_cannot_be_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs, place, pass_ = FolderBlobs(tmp_path / RUN), Postbox("guest", "0"), issue(SECRET, "guest")
    part, delete, failed = f"{place.parts('x')}/0", FolderBlobs.delete, threading.Event()

    def flaky(blobs: FolderBlobs, names: Iterable[str]) -> None:
        names = list(names)
        if part in names:
            failed.set()
            raise StoreError("503 Slow Down")
        delete(blobs, names)

    monkeypatch.setattr(FolderBlobs, "delete", flaky)
    blobs.create(part, b"")
    with (
        serving(tmp_path, settings_of(), new=True, letters=True),
        joined(tmp_path, "site-a") as learner,
    ):
        train_until(learner, 1)
        asked = Asked(1, "POST", f"{ROOT}/contributions/guest.1.1/0/commit", parts=(part,))
        blobs.create(place.letter(1), seal(pass_, place.letter(1), Letter(0, asked=(asked,))))
        body = until(lambda: blobs.get(place.reply(1)), "the reply")
    reply = open_letter(pass_, place.reply(1), body, Reply)
    assert failed.is_set()
    assert reply is not None and [each.number for each in reply.answered] == [1]
