"""Virtual time: actions run in a fixed order, and time only passes between them."""

from __future__ import annotations

from atoll.simulator.clock import Clock


def test_actions_run_by_time_then_priority_then_order_of_scheduling() -> None:
    clock, seen = Clock(), []
    clock.at(2.0, lambda: seen.append("late"))
    clock.at(1.0, lambda: seen.append("timer"), priority=1)
    clock.at(1.0, lambda: seen.append("first"))
    clock.at(1.0, lambda: seen.append("second"))
    clock.run_until(5.0)
    assert seen == ["first", "second", "timer", "late"]
    assert clock.now_s == 5.0


def test_time_does_not_pass_during_an_action() -> None:
    clock, seen = Clock(), []
    clock.after(3.0, lambda: seen.append(clock.now_s))
    clock.run_until(10.0)
    assert seen == [3.0]


def test_action_can_schedule_others() -> None:
    clock, seen = Clock(), []

    def step() -> None:
        seen.append(clock.now_s)
        if len(seen) < 5:
            clock.after(1.0, step)

    clock.at(1.0, step)
    clock.run_until(3.0)
    assert seen == [1.0, 2.0, 3.0], "up to and at the end"
    clock.run_until(10.0)
    assert seen == [1.0, 2.0, 3.0, 4.0, 5.0]


def test_action_scheduled_in_the_past_runs_now() -> None:
    clock, seen = Clock(now_s=7.0), []
    clock.at(1.0, lambda: seen.append(clock.now_s))
    assert clock.run_one()
    assert seen == [7.0]
    assert not clock.run_one(), "nothing is left"
