"""What hundreds of learners cost one syncer, and whether learners on bad links keep up.

A real syncer with TLS and the default settings, except that H is 24 from the start, as it is later
in a run. Every learner takes one step per second.
Most of them are scripted threads of this process. Two are real learners in their own processes:

    far      its round trip to the syncer takes 150 ms
    proxied  a proxy resets all its connections every 60 s

The fragments are tiny, so the results show the cost of the protocol, not that of the data. At the
end one real learner is killed and the other is frozen, to see when the syncer notices.

The scripted learners need most of a core themselves. On two cores, 512 learners are too many.

    python benchmarks/many_learners.py [--quick] [--learners 64 192] [--seconds 130]
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import resource
import signal
import threading
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, dataclass, replace
from multiprocessing.process import BaseProcess
from statistics import median
from typing import Any

import torch
from _common import instructions, machine, write_results
from _scripted import STEP_TOKENS, EncodedPseudoGradient, Scripted
from _syncer import ScriptedSyncer

import atoll
from atoll.common.links import RefusedError
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import Invite
from atoll.demo.chaos.network import Links
from atoll.demo.chaos.proxy import Shape
from atoll.tensors import Layout, TensorSpec

P, SHAPE, NUMEL = 8, (32, 32), 1024
STEP_S = 1.0
WARM_S = 54.0
"""By then every fragment has been merged with everybody's work."""
RESET_S = 60.0
FAR, PROXIED = "far", "proxied"


@dataclass(frozen=True)
class Row:
    """The metrics for one number of learners."""

    M: int
    syncer_cores: float
    scripted_cores: float
    call_to_version_s: float
    participation: float
    in_versions: dict[str, float]
    """For each real learner, the share of versions that have its work."""
    killed_noticed_s: float
    frozen_noticed_s: float


def script(one: Scripted, stop: threading.Event, phase_s: float) -> None:
    """A scripted learner's life: take steps, answer calls, and download versions."""
    what = EncodedPseudoGradient()
    step_at_s = time.monotonic() + phase_s
    while not stop.is_set():
        with suppress(TimeoutError):
            one.hear(max(0.0, step_at_s - time.monotonic()))
        while one.news:
            one.fetch(one.news.popleft())
        if time.monotonic() >= step_at_s:
            step_at_s += STEP_S
            one.train()
            # As in a real learner, a pseudo-gradient waits for the end of the step, and answers the
            # last call.
            calls = {call.fragment: call for call in one.calls}
            one.calls.clear()
            for call in calls.values():
                with suppress(RefusedError):  # too late, which lowers the participation
                    one.contribute(call, what)


def learn(invite: Invite, name: str) -> None:
    """A real learner whose steps add noise."""
    torch.set_num_threads(1)
    params = {f"t{index}": torch.zeros(SHAPE) for index in range(P)}
    with atoll.join(None, invite=invite, name=name, params=params) as learner:
        while learner.step(tokens=STEP_TOKENS):
            time.sleep(STEP_S)
            for values in params.values():
                values.add_(torch.randn(SHAPE), alpha=2e-4)


def start_scripted(syncer: ScriptedSyncer, count: int, stack: ExitStack) -> list[Scripted]:
    layout = Layout.from_specs([TensorSpec(f"t{i}", SHAPE, "matrix") for i in range(P)], P)
    learners, stop = [], threading.Event()
    for number in range(count):
        one = Scripted(syncer.invite, f"learner-{number}", layout)
        one.step_s = STEP_S
        one.join()
        thread = threading.Thread(target=script, args=(one, stop, STEP_S * number / count))
        thread.start()
        stack.callback(one.close)
        stack.callback(thread.join)
        stack.callback(stop.set)
        learners.append(one)
    return learners


def start_real(invite: Invite, port: int, name: str, stack: ExitStack) -> BaseProcess:
    invite = replace(invite, addresses=(Address("127.0.0.1", port),))
    process = multiprocessing.get_context("spawn").Process(target=learn, args=(invite, name))
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return process


def noticed_s(syncer: ScriptedSyncer, name: str, process: BaseProcess, how: int) -> float:
    """The time from a signal until the syncer's status says that the learner is away."""
    assert process.pid is not None
    began_s = time.monotonic()
    os.kill(process.pid, how)
    while syncer.status()["learners"][name]["state"] != "away":
        time.sleep(0.05)
    return time.monotonic() - began_s


def measure(M: int, seconds: float) -> Row:
    with ExitStack() as stack:
        syncer = stack.enter_context(
            ScriptedSyncer({"protocol": {"M": M, "first_H": "H"}}, tls=True)
        )
        links = stack.enter_context(closing(Links(syncer.invite.addresses[0].port, 2)))
        links.open()
        links.shape([0], Shape(delay_s=0.075), Shape(delay_s=0.075))
        scripted = start_scripted(syncer, M - 2, stack)
        far, proxied = (
            start_real(syncer.invite, port, name, stack)
            for port, name in zip(links.ports, (FAR, PROXIED), strict=True)
        )
        time.sleep(WARM_S)
        for one in scripted:
            one.rounds_s.clear()
        first, polls = syncer.status(), []
        began_s, cpu_s, own_s = time.monotonic(), syncer.cpu_s(), time.process_time()
        reset_at_s = began_s
        while time.monotonic() < began_s + seconds:
            if time.monotonic() >= reset_at_s:
                links.act([1], "reset")
                reset_at_s += RESET_S
            time.sleep(min(seconds, 12.0))
            polls.append(syncer.status())
        took_s = time.monotonic() - began_s
        assert all(one.rounds_s for one in scripted), "a scripted learner has stopped"
        assert polls[-1]["live"] + polls[-1]["busy"] == M, "a learner has dropped out"
        merged, live = (
            polls[-1]["tally"][key] - first["tally"][key]
            for key in ("learners_merged", "learners_live")
        )
        return Row(
            M,
            (syncer.cpu_s() - cpu_s) / took_s,
            (time.process_time() - own_s) / took_s,
            median(each for one in scripted for each in one.rounds_s),
            merged / live,
            {
                name: sum(poll["learners"][name]["merged_in"] for poll in polls) / P / len(polls)
                for name in (FAR, PROXIED)
            },
            noticed_s(syncer, PROXIED, proxied, signal.SIGKILL),
            noticed_s(syncer, FAR, far, signal.SIGSTOP),
        )


def show(row: Row) -> None:
    print(
        f"{row.M:4} learners: syncer {row.syncer_cores:.1%} of a core (scripted learners "
        f"{row.scripted_cores:.0%}), call to version {row.call_to_version_s:.2f} s, participation "
        f"{row.participation:.1%}, far {row.in_versions[FAR]:.0%}, proxied "
        f"{row.in_versions[PROXIED]:.0%}; noticed: killed {row.killed_noticed_s:.2f} s, frozen "
        f"{row.frozen_noticed_s:.1f} s",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="short, and without writing results")
    parser.add_argument("--learners", type=int, nargs="+", default=[64, 192])
    parser.add_argument("--seconds", type=float, default=130.0)
    arguments = parser.parse_args()
    counts, seconds = ([16], 10.0) if arguments.quick else (arguments.learners, arguments.seconds)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 16384), hard))
    torch.set_num_threads(1)
    report: dict[str, Any] = {"machine": machine(), "instructions": instructions(), "rows": []}
    for M in counts:
        show(row := measure(M, seconds))
        report["rows"].append(asdict(row))
    if not arguments.quick:
        write_results("many_learners", report["machine"]["processor"], report)


if __name__ == "__main__":
    main()
