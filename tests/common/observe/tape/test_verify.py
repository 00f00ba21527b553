"""`verify`: a good run passes all checks, and each check finds the error made for it."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from atoll.common.observe.tape import record
from atoll.common.observe.tape.checks import Checks
from atoll.common.observe.tape.format import tape_files
from atoll.common.observe.tape.read import TapedEvent
from atoll.common.observe.tape.verify import ALL_RULES, LEDGER, REPLAY, VerifyReport, verify
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.learner.ledger import FragmentLedger
from atoll.core.messages import FragmentNews, News
from atoll.core.reasons import Reason
from atoll.simulator import world
from atoll.simulator.syncer_node import SyncerNode
from common.observe.tape.edit import (
    Change,
    edit,
    of_fragments,
    on_effect,
    on_event,
    on_news_sent,
    once,
)
from common.observe.tape.recorded import Recording, make_world, stormy_run


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run without failures."""
    root = tmp_path_factory.mktemp("calm")
    world = make_world(21)
    recording = Recording(world, root)
    world.run_for(90)
    recording.close()
    return root


@pytest.fixture(scope="module")
def storm(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run with kills, a cut link, and a restart of the syncer."""
    root = tmp_path_factory.mktemp("storm")
    stormy_run(root, seed=22)
    return root


def copy(root: Path, to: Path) -> Path:
    return Path(shutil.copytree(root, to / "tape"))


def wrong(report: VerifyReport) -> dict[str, str]:
    return {each.name: each.detail for each in report.checks if not each.ok}


@pytest.mark.parametrize("which", ["calm", "storm"])
@pytest.mark.slow
def test_good_run_passes_all_checks(which: str, request: pytest.FixtureRequest) -> None:
    report = verify(request.getfixturevalue(which))
    assert report.ok, wrong(report)
    assert not report.torn and not report.missing and not report.notes
    assert [each.name for each in report.checks] == [*ALL_RULES]
    looked = {each.name: each.detail for each in report.checks}
    assert (looked.pop("epochs_rise") == "0 checked") == (which == "calm")
    assert not [name for name, detail in looked.items() if detail.startswith("0 ")]


# ---------------------------------------------------------------- one violation for each rule


def far_ahead(news: FragmentNews) -> FragmentNews:
    return replace(news, version=news.version + 1000, digest="x")


def other_code(forget: fx.Forget) -> fx.Forget:
    return replace(forget, reason=Reason("late")) if forget.reason.code == "merged" else forget


def no_second_merge(entry: TapedEvent) -> TapedEvent | None:
    event = entry.event
    gone = isinstance(event, ev.Merged) and (event.fragment, event.version) == (2, 2)
    return None if gone else entry


def other_base(order: fx.Merge) -> fx.Merge:
    part = order.terms[0]
    part = replace(
        part, pseudo_gradient=replace(part.pseudo_gradient, base=part.pseudo_gradient.base - 1)
    )
    return replace(order, terms=(part, *order.terms[1:]))


def merged_again() -> Change:
    """Merge a pseudo-gradient to fragment 2 twice: in version 2 and in version 4."""
    seen: list[fx.MergeTerm] = []

    def again(order: fx.Merge) -> fx.Merge:
        if (order.fragment, order.version) == (2, 2):
            seen[:] = [order.terms[0]]
        if (order.fragment, order.version) != (2, 4):
            return order
        others = [
            part for part in order.terms if part.learner != seen[0].pseudo_gradient.id.learner
        ]
        return replace(order, terms=(seen[0], *others))

    return on_effect(fx.Merge, again)


PLANTED: list[tuple[str, str, Callable[[], Change], str]] = [
    # the rule, whose tape, the change, and what is said
    ("counted_once", "syncer", merged_again, "is in versions 2 and 4 of fragment 2"),
    (
        "durable_before_visible",
        "syncer",
        lambda: once(on_news_sent(far_ahead), 10),
        "was announced, but only",
    ),
    (
        "durable_before_visible",
        "l0",
        lambda: once(on_event(News, of_fragments(far_ahead)), 40),
        "l0: version 10",
    ),
    (
        "one_digest_per_version",
        "l1",
        lambda: once(on_event(News, of_fragments(lambda each: replace(each, digest="other"))), 0),
        "and other",
    ),
    ("versions_rise_by_one", "syncer", lambda: no_second_merge, "from version 1 to 3"),
    (
        "every_merge_had_its_quorum",
        "syncer",
        lambda: once(on_effect(fx.Merge, lambda m: replace(m, terms=())), 5),
        "merged from 0 pseudo-gradients, but K is 1",
    ),
    (
        "both_sides_agree",
        "syncer",
        lambda: once(on_effect(fx.Merge, other_base), 5),
        "base=",
    ),
    (
        "both_sides_agree",
        "l3",
        lambda: once(on_effect(fx.Forget, other_code), 5),
        "was dropped as late",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("case", range(len(PLANTED)), ids=lambda i: f"{i}-{PLANTED[i][0]}")
def test_a_planted_violation_is_found(calm: Path, tmp_path: Path, case: int) -> None:
    name, party, change, says = PLANTED[case]
    tape = copy(calm, tmp_path)
    assert edit(tape, party, change())
    found = wrong(verify(tape))
    assert says in found.get(name, ""), found
    assert party in found[REPLAY], "and it is not what the core decides"


@pytest.mark.slow
def test_syncer_that_lost_published_versions_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = SyncerNode.start

    def forgetful(self: SyncerNode) -> None:
        self.log = []
        start(self)

    with monkeypatch.context() as patch:
        patch.setattr(SyncerNode, "start", forgetful)
        patch.setattr(Checks, "handle", lambda *_: None)
        patch.setattr(world, "check_heard", lambda *_: [])
        stormy_run(tmp_path, seed=22)
    assert "came back with" in wrong(verify(tmp_path))["versions_rise_by_one"]


@pytest.mark.slow
def test_a_second_syncer_of_the_same_epoch_is_found(storm: Path, tmp_path: Path) -> None:
    tape = copy(storm, tmp_path)
    stormy_run(tmp_path / "other", seed=22)
    again = tmp_path / "other" / "syncer" / "00000002.tape"
    shutil.copy(again, tape / "syncer" / "00000003.tape")
    assert "epoch 2 after 2" in wrong(verify(tape))["epochs_rise"]


@pytest.mark.slow
def test_a_ledger_that_loses_a_token_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drop = FragmentLedger._count_dropped
    monkeypatch.setattr(
        FragmentLedger, "_count_dropped", lambda s, code, n: drop(s, code, max(0, n - 1))
    )
    monkeypatch.setattr("atoll.simulator.world.check_learner", lambda _: [])
    stormy_run(tmp_path, seed=22, receipt="overwrite")
    report = verify(tmp_path)
    assert report.failed == [LEDGER] and "tokens" in wrong(report)[LEDGER]


# ---------------------------------------------------------------- what is missing is said


@pytest.mark.slow
def test_missing_tapes_are_accepted_with_a_note(storm: Path, tmp_path: Path) -> None:
    tape = copy(storm, tmp_path)
    for party, says in (
        ("l1", "there is no tape for l1"),
        ("syncer", "the syncer's tapes don't have fragments [0, 1, 2, 3, 4, 5]"),
    ):
        shutil.rmtree(tape / party)
        report = verify(tape)
        assert report.ok, wrong(report)
        assert report.missing == [says]


@pytest.mark.slow
def test_long_tape_is_split_and_old_files_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "FILE_BYTES", 100_000)
    for kept_bytes in (10**9, 400_000):
        monkeypatch.setattr(record, "KEPT_BYTES", kept_bytes)
        root = tmp_path / str(kept_bytes)
        stormy_run(root, seed=22)
        report = verify(root)
        assert report.ok, wrong(report)
        files = tape_files(root / "syncer")
        assert len(files) > 2
        assert (files[0][0] == 1) == (not report.missing) == (kept_bytes == 10**9)
    assert f"tapes of syncer before {files[0][1].name} were deleted" in report.missing
    assert all(text.endswith("were deleted") for text in report.missing)  # a learner's may be too
    assert sum(path.stat().st_size for _, path in files) < kept_bytes + record.BUFFER_BYTES


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_tapes_without_an_end_verify_after_kills(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "FLUSH_S", 10.0)
    world = make_world(seed)
    recording = Recording(world, tmp_path)
    world.run_for(40)
    world.learners["l1"].kill()
    recording.lose_buffer("l1")
    world.run_for(20)
    world.syncer.kill()
    recording.lose_buffer("syncer")
    world.run_for(4)
    world.syncer.start()
    world.learners["l1"].start()
    world.run_for(40)
    world.syncer.kill()
    recording.lose_buffer("syncer")
    world.run_for(10)
    recording.close()
    report = verify(tmp_path)
    assert report.ok, wrong(report)


@pytest.mark.slow
def test_other_decisions_of_another_version_are_only_noted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "__version__", "0.0.1")
    stormy_run(tmp_path, seed=22)
    edit(tmp_path, "l0", on_effect(fx.CutOrder, lambda o: replace(o, reason=Reason("whim"))))
    report = verify(tmp_path)
    assert report.ok, wrong(report)
    assert "Atoll 0.0.1 decided differently" in report.notes[0]
