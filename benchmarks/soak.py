"""A soak test: over a thousand short faults in an hour, more than fifty of which kill the syncer.

The exit code is 0 only if every fault heals, the ledger balances, the tapes verify, and nothing
leaks: memory, threads, file descriptors, processes, or files of the syncer. One learner is never
killed, because leaks only show in processes that run for a long time. `_growth.py` has the limits.
Linux only.

    python benchmarks/soak.py [--minutes 60] [--dir FOLDER]
"""

from __future__ import annotations

import sys

from _growth import is_kept, show
from _storm import Storms, options, read_storm, write

NAME = "soak"
KILLS_SYNCER = ("kill_syncer", "torn_log", "torn_snapshot")


def main() -> int:
    arguments = options(__doc__ or "", 60.0)
    file, run = read_storm("soak.toml", arguments.minutes)
    storms = Storms(arguments)
    try:
        soak = storms.run(NAME, file, run)
        if not arguments.no_picture:
            storms.picture(NAME, "soak.png")
    finally:
        storms.close()
    report = soak.report
    kills = [each for each in report.fault_list if each.kind in KILLS_SYNCER]
    growth = storms.growth[NAME]
    aims = {
        "all_healed_and_verified": report.is_good,
        "nothing_grew": is_kept(growth),
        "machine_at_ease": storms.at_ease,
    }
    result = {
        "aims": aims,
        "faults": report.faults,
        "kills_of_syncer": len(kills),
        "busy_cores": storms.busy[NAME],
        "growth": growth,
        NAME: soak.plain(),
    }
    write("soak", result)
    for name, is_met in aims.items():
        print(f"{name}: {'met' if is_met else 'NOT MET'}")
    print(f"{report.faults} faults, {len(kills)} kills of the syncer, {report.healed} healed")
    print(f"cores {storms.busy[NAME]:.0%} busy")
    print(f"ledger balanced: {report.ledger_balanced}, tapes verified: {report.verified}")
    show(growth)
    return 0 if report.is_good and is_kept(growth) else 1


if __name__ == "__main__":
    sys.exit(main())
