"""A storm of all kinds of faults with 32 learners: 125 faults per hour for half an hour.

The aims are a goodput of at least 98 %, a participation of at least 95 %, and that every fault
heals by itself. No more than 60 % of all cores may be busy, otherwise the results mostly show that
the machine is too slow. Before the storm, the same run is done without faults. This takes an hour
and a quarter, and about 9 GB of memory:

    python benchmarks/storm_32.py [--minutes 30] [--dir FOLDER]
"""

from __future__ import annotations

import sys

from _storm import WITHOUT, Storms, options, read_storm, write

GOODPUT, PARTICIPATION = 0.98, 0.95


def main() -> int:
    arguments = options(__doc__ or "", 30.0)
    file, run = read_storm("storm-32.toml", arguments.minutes)
    storms = Storms(arguments)
    try:
        without = storms.run(WITHOUT, file, run)
        storm = storms.run("storm", file, run, without.goodput)
        if not arguments.no_picture:
            storms.picture("storm", "storm-32.png")
    finally:
        storms.close()
    aims = {
        "goodput": storm.goodput >= GOODPUT,
        "participation": storm.participation >= PARTICIPATION,
        "all_healed_and_verified": storm.is_good,
        "machine_at_ease": storms.at_ease,
    }
    runs = {"storm": storm.plain(), WITHOUT: without.plain()}
    write("storm_32", {"aims": aims, "busy_cores": storms.busy, "growth": storms.growth, **runs})
    for name, is_met in aims.items():
        print(f"{name}: {'met' if is_met else 'NOT MET'}")
    print(f"goodput {storm.goodput:.2%} ({without.goodput:.2%} without faults)")
    at_pace, quiet = storm.goodput_at_pace, without.goodput_at_pace
    print(f"goodput at the set pace {at_pace:.2%} ({quiet:.2%} without faults)")
    print(f"participation {storm.participation:.1%} ({without.participation:.1%})")
    print(f"{storm.report.healed} of {storm.report.faults} healed")
    return 0 if storm.is_good else 1


if __name__ == "__main__":
    sys.exit(main())
