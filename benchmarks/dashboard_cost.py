"""How much CPU time a run's dashboard costs the syncer: with no dashboard open, and with five.

There are 8 learners that don't train, but report each step and answer every call. The dashboards
send the same requests as a browser. Periods with and without them alternate in one run. Results
are shares of one core, including merges.

    python benchmarks/dashboard_cost.py [--quick] [--learners 8] [--dashboards 5] [--step-s 1]
"""

from __future__ import annotations

import argparse
import json
import threading
import time
from statistics import median
from typing import Any

import torch
from _common import machine, write_results
from _scripted import EncodedPseudoGradient, Scripted, layout_of
from _syncer import ScriptedSyncer

from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.rate_limit import RateLimit
from atoll.common.protocol.constants import HISTORY
from atoll.common.protocol.invite import Invite

P, H = 4, 32
FRAGMENT_NUMEL = 1 << 16


def train(learners: list[Scripted], step_s: float, stop: threading.Event) -> None:
    """Let all learners make steps, on one thread."""
    what = EncodedPseudoGradient()
    next_s = time.monotonic()
    while not stop.is_set():
        for each in learners:
            each.train()
        next_s += step_s
        while (left_s := next_s - time.monotonic()) > 0:
            for each in learners:
                try:
                    each.hear(min(left_s, step_s / 2 / len(learners)))
                except TimeoutError:
                    continue
                while each.calls:
                    each.contribute(each.calls.popleft(), what)


def poll(invite: Invite, stop: threading.Event, received: list[int]) -> None:
    """Request the whole history, then what is new, as a dashboard does."""
    connection = BulkConnection(endpoint_of(invite), RateLimit())
    after = 0.0
    while not stop.is_set():
        body = connection.ask(Request("GET", f"{HISTORY}?after={after}"))
        after = json.loads(body)["at"]
        received.append(len(body))
    connection.close()


def share(syncer: ScriptedSyncer, seconds: float) -> float:
    """The share of one core that the syncer uses."""
    before_s, began_s = syncer.cpu_s(), time.monotonic()
    time.sleep(seconds)
    return (syncer.cpu_s() - before_s) / (time.monotonic() - began_s)


def with_dashboards(
    syncer: ScriptedSyncer, num_dashboards: int, seconds: float
) -> tuple[float, int]:
    """The same with open dashboards. Also returns how many bytes per second each dashboard gets."""
    stop, received = threading.Event(), list[int]()
    arguments = (syncer.invite, stop, received)
    dashboards = [threading.Thread(target=poll, args=arguments) for _ in range(num_dashboards)]
    for dashboard in dashboards:
        dashboard.start()
    time.sleep(2.0)  # the first answers have the whole history
    received.clear()
    found = share(syncer, seconds)
    sent = round(sum(received) / num_dashboards / seconds)
    stop.set()
    for dashboard in dashboards:
        dashboard.join()
    return found, sent


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="short, and without writing results")
    parser.add_argument("--learners", type=int, default=8)
    parser.add_argument("--dashboards", type=int, default=5)
    parser.add_argument("--step-s", type=float, default=1.0)
    arguments = parser.parse_args()
    seconds, turns = (5.0, 1) if arguments.quick else (20.0, 5)
    report: dict[str, Any] = {"machine": machine(), **vars(arguments), "seconds": seconds}
    torch.set_num_threads(1)
    protocol = {
        "M": arguments.learners,
        "P": P,
        "H": H,
        "K": "all",
        "silence_s": 600.0,
        "first_H": "H",
    }
    with ScriptedSyncer({"protocol": protocol}) as syncer:
        layout, stop = layout_of(P, FRAGMENT_NUMEL), threading.Event()
        learners = [
            Scripted(syncer.invite, f"learner-{i}", layout) for i in range(arguments.learners)
        ]
        for each in learners:
            each.join()
        training = threading.Thread(target=train, args=(learners, arguments.step_s, stop))
        training.start()
        closed, opened, sent = [], [], 0
        for _ in range(turns):
            closed.append(share(syncer, seconds))
            found, sent = with_dashboards(syncer, arguments.dashboards, seconds)
            opened.append(found)
            print(
                f"closed {closed[-1]:.1%}   {arguments.dashboards} open {opened[-1]:.1%}",
                flush=True,
            )
        merges = syncer.status()["counts"]["merges"]
        stop.set()
        training.join()
        for each in learners:
            each.close()
    report |= {
        "merges": merges,
        "closed": closed,
        "open": opened,
        "bytes_per_s_and_dashboard": sent,
    }
    medians = f"closed {median(closed):.2%}, open {median(opened):.2%} of a core"
    print(f"median: {medians}; a dashboard is sent {sent} bytes/s; {merges} merges")
    if not arguments.quick:
        write_results("dashboard_cost", report["machine"]["processor"], report)


if __name__ == "__main__":
    main()
