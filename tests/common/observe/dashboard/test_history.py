"""The history for the dashboard: events, metrics and what learners were doing."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from atoll.common.observe.dashboard.history import History
from atoll.common.observe.dashboard.past import load_history
from atoll.common.observe.dashboard.points import MAX_POINTS, RECENT_POINTS
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log import documents
from common.observe.dashboard.made_up import STEP_TOKENS, history_of, statuses, ticking


def test_lost_learner_is_away_then_joins_then_is_merged_again(tmp_path: Path) -> None:
    past = history_of(tmp_path, 3, 400)
    assert [each.doing for each in past.changes if each.learner == "island-1"] == [
        "joining",
        "training",
        "away",
        "joining",
        "training",
    ]
    events = [each for each in past.events if each.learner == "island-1"]
    assert [each.kind for each in events] == ["joined", "lost", "healed"]
    assert events[2].text == "merged again after 25 s (restarted, which cost it 23 s)"
    assert [each.kind for each in past.events if each.learner == "island-2"] == ["joined"]


@pytest.mark.parametrize(("steps", "cost"), [(0, "took no steps for 20 s"), (40, "kept training")])
def test_cost_of_a_loss_is_the_time_without_steps(tmp_path: Path, steps: int, cost: str) -> None:
    """The learner is frozen, or only cut off from the syncer. Both look busy first, then away."""
    *_, last = statuses(1, 60)
    island = last["learners"]["island-0"] | {"step_s": 0.5}
    back = {key: island[key] + steps * STEP_TOKENS for key in ("tokens", "merged")}
    back["merged"] += 1
    busy, away = island | {"state": "busy"}, island | {"state": "away"}
    seconds = [island] * 5 + [busy] * 8 + [away] * 12 + [island | back]
    history = History(FolderBlobs(tmp_path))
    with ticking():
        for each in seconds:
            history.add(last | {"learners": {"island-0": each}})
    told = history.past.events[-1].text
    assert told == f"merged again after 20 s (it {cost})"


@pytest.mark.parametrize("merged", ["island-0", "island-1"])
def test_goodput_weights_learners_by_time_not_speed(tmp_path: Path, merged: str) -> None:
    *_, last = statuses(2, 60)
    history, speeds = History(FolderBlobs(tmp_path)), {"island-0": 1000, "island-1": 10}
    with ticking():
        for second in range(101):
            learners = {
                name: each
                | {"step_s": 1.0, "step": second, "tokens": second * speeds[name]}
                | {"merged": second * speeds[name] if name == merged else 0}
                for name, each in last["learners"].items()
            }
            of_run = {"trained": 1010 * second + 1, "merged": speeds[merged] * second}
            history.add(last | of_run | {"learners": learners})
    point = history.past.points[-1]
    assert point.merged_s / point.asked_s == pytest.approx(0.5)


def test_old_metrics_of_a_long_run_are_thinned_out(tmp_path: Path) -> None:
    history = History(FolderBlobs(tmp_path))
    (status,) = statuses(1, 1)
    with ticking():
        for _ in range(6000):
            history.add(status)
    times = [each.at for each in history.past.points]
    assert len(times) <= MAX_POINTS
    assert times[-1] - times[0] == 5999
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert max(gaps[-RECENT_POINTS + 1 :]) == 1
    assert max(gaps) < 6000 / 200


def test_jump_of_the_wall_clock_does_not_count_as_time(tmp_path: Path) -> None:
    history = History(FolderBlobs(tmp_path))
    jumps = [*range(20), *range(3620, 3640), *range(40, 60)]
    num_kept = 0
    with ticking() as clock:
        clock.time.side_effect = jumps
        for status in statuses(1, 60):
            history.add(status)
            if history.needs_saving:
                history.save()
                num_kept += 1
    assert history.past.points[-1].asked_s == pytest.approx(59)
    assert num_kept == 6, "one every ten seconds"


def test_restarted_syncer_continues_the_history(tmp_path: Path) -> None:
    before, *_, last = statuses(1, 60)
    history = History(FolderBlobs(tmp_path))
    for status in (before, last):
        history.add(status)
    history.save()
    received = history.past.points[-1].bytes_in
    assert received > 0
    history = History(FolderBlobs(tmp_path))
    away = {name: each | {"state": "away"} for name, each in last["learners"].items()}
    none = {"bytes_in": 0, "bytes_out": 0}
    history.add(last | {"epoch": 2, "learners": away, "counts": none})
    history.add(last | {"epoch": 2, "counts": {"bytes_in": 5, "bytes_out": 0}})
    assert history.past.points[-1].bytes_in == received + 5
    kinds = [each.kind for each in history.past.events]
    assert kinds == ["joined", "healthy", "restarted"], "nobody was lost but the syncer"


def test_learner_lost_without_a_syncer_is_reported_when_it_is_back(tmp_path: Path) -> None:
    *_, last = statuses(2, 60)
    learners = last["learners"]
    away = {name: each | {"state": "away"} for name, each in learners.items()}
    trained = {"tokens": 70 * STEP_TOKENS, "merged": 70 * STEP_TOKENS}
    back = {
        "island-0": learners["island-0"] | {key: learners["island-0"][key] * 2 for key in trained},
        "island-1": learners["island-1"] | trained | {"incarnation": 3},
    }
    history = History(FolderBlobs(tmp_path))
    with ticking(60):
        history.add(last)
        history.add(last | {"epoch": 2, "learners": away})
        history.add(last | {"epoch": 2, "learners": back})
    healed = [each for each in history.past.events if each.kind == "healed"]
    assert [each.learner for each in healed] == ["island-1"], "the other one was there all the time"
    assert healed[0].text.startswith("merged again after 120 s (restarted, ")
    doing = [each.doing for each in history.past.changes if each.learner == "island-0"]
    assert doing == ["training", "gone", "away", "training"], "nothing is known of the time between"


def test_learner_that_left_does_not_leave_again_after_a_restart(tmp_path: Path) -> None:
    *_, last = statuses(2, 60)
    alone = {name: last["learners"][name] for name in ("island-0",)}
    for learners in (last["learners"], alone, alone):
        history = History(FolderBlobs(tmp_path))
        history.add(last | {"learners": learners})
        history.save()
    kinds = [each.kind for each in history.past.events if each.learner == "island-1"]
    assert kinds == ["joined", "left"]


def test_learners_stay_on_the_dashboard_after_the_end(tmp_path: Path) -> None:
    *_, last = statuses(2, 60)
    history = History(FolderBlobs(tmp_path))
    history.add(last)
    history.add(last | {"phase": "ended", "learners": {}})
    learners = history.past.status["learners"]
    assert {name: each["state"] for name, each in learners.items()} == {
        "island-0": "finished",
        "island-1": "finished",
    }
    assert not [each for each in history.past.events if each.kind == "left"]
    history.held_out = 1.5
    for _ in range(3):
        history.add(last | {"phase": "ended", "learners": {}})
    assert [each.held_out for each in history.past.points] == [None, None, 1.5]


def test_extended_run_shows_new_learners_without_losses(
    tmp_path: Path,
) -> None:
    *_, last = statuses(1, 60)
    ((name, learner),) = last["learners"].items()
    history = History(FolderBlobs(tmp_path))
    history.add(last)
    history.add(last | {"phase": "ended"})
    history.save()
    history = History(FolderBlobs(tmp_path))
    again = last | {"epoch": 2}
    history.add(again | {"learners": {}})
    new = learner | {"incarnation": learner["incarnation"] + 1, "step": 1, "merged": 0}
    history.add(again | {"learners": {name: new}})
    assert [each.kind for each in history.past.events if each.learner] == ["joined", "joined"]
    assert len(history.past.points) == 4


def test_missing_site_stays_on_the_dashboard_until_it_is_replaced(tmp_path: Path) -> None:
    *_, last = statuses(2, 60)
    there = {"island-0": last["learners"]["island-0"]}
    new = last["learners"]["island-1"] | {"in_place_of": "island-1"}
    history = History(FolderBlobs(tmp_path))
    history.add(last)
    for _ in range(2):
        history.add(last | {"learners": there, "missing": ["island-1"]})
        assert history.past.status["learners"]["island-1"]["state"] == "away"
    history.add(last | {"learners": there | {"island-2": new}})
    assert {*history.past.status["learners"]} == {"island-0", "island-2"}
    told = [(each.learner, each.text) for each in history.past.events if each.learner != "island-0"]
    assert told[1:] == [
        ("", "healthy"),
        ("island-1", "was lost"),
        ("island-1", "left"),
        ("island-2", "joined"),
        ("island-2", "replaces island-1"),
    ]


def test_learner_with_trouble_is_shown_as_troubled(tmp_path: Path) -> None:
    *_, last = statuses(1, 60)
    history = History(FolderBlobs(tmp_path))
    for trouble in ("", "no large packet arrives", ""):
        island = last["learners"]["island-0"] | {"trouble": trouble}
        history.add(last | {"learners": {"island-0": island}})
    assert [each.doing for each in history.past.changes] == ["training", "troubled", "training"]


def test_unreadable_history_starts_again(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    documents.save(blobs, documents.HISTORY, b'{"figures": [["long ago"]]}')
    assert load_history(blobs).points == []


def test_run_that_merges_again_without_a_lost_learner_is_reported(tmp_path: Path) -> None:
    *_, last = statuses(1, 60)
    away = {"island-0": last["learners"]["island-0"] | {"state": "away"}}
    history = History(FolderBlobs(tmp_path))
    history.add(last)
    for state in ("degraded", "stopped", "degraded"):
        health = last["health"] | {"state": state}
        history.add(last | {"learners": away, "health": health})
    history.add(last)
    told = [each.text for each in history.past.events]
    assert told == ["joined", "healthy", "was lost", "stopped", "merging again"]
