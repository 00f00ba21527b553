"""What does killing a learner cost? Storms with eight learners: only kills, and all other faults.

Both storms have 125 faults per hour for an hour. They run at the same time as a run without
faults, so that all three share the same machine. A shorter run would take the dashboard's
history for a leak: it fills up in 33 minutes.

With only kills, goodput should be within a point of `1 - rate * (restart + lost) / M`, times the
goodput without faults. `restart` is the measured time from a kill to the first step afterwards, and
`lost` is the time of the steps whose work was lost. No more than 60 % of all cores may be busy,
otherwise the results mostly show that the machine is too slow.

The exit code is 0 only if every fault heals and no long-lived process exceeds the limits in
`_growth.py`.

    python benchmarks/storm_8.py [--minutes 60] [--dir FOLDER]
"""

from __future__ import annotations

import sys

from _growth import is_kept
from _growth import show as show_growth
from _storm import WITHOUT, Storms, only, options, read_storm, write

from atoll.demo.chaos.kinds import KINDS

WITHIN = 0.01


def main() -> int:
    arguments = options(__doc__ or "", 60.0)
    file, run = read_storm("storm-8.toml", arguments.minutes)
    others = {name: kind.share for name, kind in KINDS.items() if name != "kill"}
    storms = Storms(arguments)
    try:
        reports = storms.run_at_once(
            {
                WITHOUT: file,
                "kills": only(file, {"kill": 1.0}),
                "other_faults": only(file, others),
            },
            run,
        )
        if not arguments.no_picture:
            storms.picture("kills", "storm-8-kills.png")
            storms.picture("other_faults", "storm-8-others.png")
    finally:
        storms.close()
    without, kills, rest = reports.values()
    assert kills.kills is not None, "a storm of kills has some"
    left = kills.kills.goodput_from_costs
    median = compare_with_formula(kills.goodput, left * without.goodput)
    at_pace = compare_with_formula(kills.goodput_at_pace, left * without.goodput_at_pace)
    aims = {
        "within_a_point": abs(median["off_by"]) <= WITHIN,
        "machine_at_ease": storms.at_ease,
        "all_healed_and_verified": all(storms.good.values()),
        "nothing_grew": all(is_kept(each) for each in storms.growth.values()),
    }
    report = {
        "aims": aims,
        **median,
        "at_pace": at_pace,
        "good": storms.good,
        "busy_cores": storms.busy,
        "growth": storms.growth,
        **{name: each.plain() for name, each in reports.items()},
    }
    write("storm_8", report)
    for name, is_met in aims.items():
        print(f"{name}: {'met' if is_met else 'NOT MET'}")
    show("kills", median)
    show("kills, at the set pace", at_pace)
    for name, each in (("other faults", rest), ("without faults", without)):
        print(f"{name}: goodput {each.goodput:.2%} (at the set pace {each.goodput_at_pace:.2%})")
    for name, each in reports.items():
        print(f"{name}: cores {storms.busy[name]:.0%} busy, {each.report.healed} healed")
        show_growth(storms.growth[name])
    return 0 if aims["all_healed_and_verified"] and aims["nothing_grew"] else 1


def compare_with_formula(goodput: float, expected: float) -> dict[str, float]:
    """The difference to the formula, in goodput and relative to the expected loss."""
    lost, expected_lost = 1 - goodput, 1 - expected
    return {
        "goodput": goodput,
        "expected_goodput": round(expected, 4),
        "off_by": round(goodput - expected, 4),
        "lost_off_by_share": round((lost - expected_lost) / expected_lost, 3),
    }


def show(name: str, row: dict[str, float]) -> None:
    print(
        f"{name}: goodput {row['goodput']:.2%}, expected {row['expected_goodput']:.2%}, "
        f"off by {row['off_by']:+.2%}; lost {1 - row['goodput']:.2%} instead of "
        f"{1 - row['expected_goodput']:.2%}, {row['lost_off_by_share']:+.0%}"
    )


if __name__ == "__main__":
    sys.exit(main())
