"""Sites that train on the same batches are stopped, and the status says what was observed."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from atoll.core import events as ev
from atoll.core.job import Data, Job
from atoll.core.messages import LearnerReport
from atoll.core.received import Received, StreamWindow
from atoll.core.workload.batch_check import MAY_COUNT_SAMPLES
from core.workload.test_length import REEFS, Run

NUMBERS = count(2)
STREAM_LOOP = Job(Data(8, order="begun_stream"), ends_itself=True)


def report(run: Run, name: str, checksum: str = "", sample: int = 0, **more: Any) -> None:
    member = run.core.state.roster.members[name]
    received = Received(8 * (sample + 16), 8, sample, checksum)
    said = LearnerReport(
        name, member.process, "l", next(NUMBERS), member.incarnation, received=received
    )
    more = {"step": 1, "tokens": 8} | more
    run.tell(replace(said, **more))


def joined(names: str, job: Job = REEFS, M: int = 2, **settings: Any) -> Run:
    run = Run(M, **settings)
    for name in names:
        run.join(name, job)
    return run


def stopped(run: Run) -> list[str]:
    return sorted(name for name, news in run.news.items() if news.refused == "same_batches")


def test_same_batches_at_the_start_stop_all_sites_for_good() -> None:
    run = joined("abc", M=3)
    process = run.core.state.roster.members["c"].process
    for name in "ab":
        report(run, name, "reef")
    assert stopped(run) == ["a", "b", "c"] and not run.core.state.roster.members
    assert run.news["c"].final and "a and b train on the same batches" in run.news["c"].why
    run.news.clear()
    run.tell(LearnerReport("c", process, "l", 9))
    assert stopped(run) == ["c"], "it hadn't heard, and has asked for a new life"
    assert not run.join("c", REEFS).refused, "the user has fixed its command"


def test_later_only_the_newer_site_is_stopped() -> None:
    run = joined("ab")
    report(run, "a", "reef")
    report(run, "b", "moor")
    run.join("c", REEFS)
    report(run, "c", "reef")
    assert stopped(run) == ["c"]
    report(run, "b", "dune", 16)
    report(run, "a", "dune", 16)
    assert stopped(run) == ["b", "c"] and [*run.core.state.roster.members] == ["a"]


def test_samples_from_different_places_are_not_compared() -> None:
    run = joined("ab")
    report(run, "a", "reef")
    report(run, "b", "reef", 16)
    assert not stopped(run) and "unknown" in run.core.status()["findings"][1]
    report(run, "a", "moor", 16)
    assert run.core.status()["findings"] == [
        "the model has received 256 samples at a, 256 samples at b",
        "the sites trained on different batches, as they should (checked once)",
    ]


def test_guest_stops_nobody() -> None:
    run = joined("a")
    run.tell(ev.Invited("g", is_guest=True))
    run.join("g", REEFS)
    for name in "gaga":
        report(run, name, "reef")
    assert not stopped(run)


def test_user_can_allow_it_and_slices_may_overlap_on_purpose() -> None:
    loop = Job(Data(4, 200, 800, "indexed", "reefs"), steps=200, ends_itself=True)
    for run in (joined("ab", allow_duplicate_work=True), joined("abc", loop, M=3)):
        for name in "ab":
            report(run, name, "reef")
        assert not stopped(run)


def test_work_of_a_life_that_ended_unheard_counts_as_trained() -> None:
    run = joined("ab")
    report(run, "a", tokens_before=80)
    assert run.core.status()["trained"] == 88
    run.join("a", REEFS)
    report(run, "a")
    status = run.core.status()
    assert status["trained"] == 96 and "256 samples at a" in status["findings"][0]


def test_batches_only_count_as_different_if_every_varying_input_is() -> None:
    run = joined("ab")
    for name, main in zip("ab", ("reef", "moor"), strict=True):
        report(run, name, received=Received(128, 8, 0, main, input_checksums=(main, "noise")))
    assert not stopped(run) and "is unknown" in run.core.status()["findings"][1]


@pytest.mark.parametrize(
    ("sketch", "settings", "refused"),
    [
        ((5.0, 1.002), {}, ""),  # one field agrees, up to rounding
        ((5.0, 2.0), {}, "other_order"),
        ((5.0, 2.0), {"data": "own"}, ""),
        ((5.0, 2.0), {"allow_duplicate_work": True}, ""),
    ],
)
def test_streams_have_to_agree(sketch: Any, settings: dict[str, Any], refused: str) -> None:
    run = joined("ab", STREAM_LOOP, **settings)
    for name, own in zip("ab", ((3.0, 1.0), sketch), strict=True):
        report(run, name, received=Received(stream_windows=(StreamWindow(0, 0, own),)))
    assert [news.refused for news in run.news.values()] == [refused] * 2


def test_summary_says_what_slices_do_to_a_loop_that_counts_samples() -> None:
    assert MAY_COUNT_SAMPLES in joined("ab", STREAM_LOOP).core.status()["findings"]
    counted = joined("ab", replace(STREAM_LOOP, steps=200))
    assert MAY_COUNT_SAMPLES not in counted.core.status()["findings"]
