"""Measures `atoll up` on test machines (`scripts/lab.py`). It needs root and `make test-engines`.

    python benchmarks/up.py [--only speed|healing]

* Speed: merged tokens per second of two SSH sites, beside the same run started by hand with an open
  port. The two take turns. The model has 2 million parameters, and a step sleeps for the time that
  a GPU would take, so the result shows delays, not competition for the CPU.
* Healing: the time from `up` to the first merged work of all sites, and from each fault to the next
  merged work of the site that was hit. These come from one run of the tests in `tests/engines`.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from _common import machine, write_results

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite
from atoll.common.syncer_client import fetch_status

sys.path.insert(0, str(Path(__file__).parents[1] / "scripts"))
from lab import ACTIVATE, ROOT, Lab, lab, wait_until, why_not

TRAIN = """
import time, torch
model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(8)))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
while True:
    began_s = time.monotonic()
    optimizer.zero_grad()
    model(torch.randn(4, 512)).square().mean().backward()
    optimizer.step()
    time.sleep(max(0, began_s + 0.5 - time.monotonic()))
"""
WARM_S, WINDOW_S, TURNS = 15.0, 90.0, 2
STEPS = "--steps 1000000"


def tokens_per_s(machines: Lab, invite_file: Path) -> float:
    """Wait until both sites are merged, then count for a while."""
    invite = read_invite(invite_file)
    invite = replace(invite, addresses=(Address("127.0.0.1", invite.addresses[0].port),))

    def status() -> Any:
        return machines["a"].in_network(lambda: fetch_status(invite))

    def num_merged() -> int:
        return sum(bool(each["merged_in"]) for each in status().get("learners", {}).values())

    wait_until(lambda: num_merged() == 2, "both sites")
    time.sleep(WARM_S)
    first = wait_until(status, "the syncer")
    time.sleep(WINDOW_S)
    last = wait_until(status, "the syncer")
    return float((last["merged"] - first["merged"]) / (last["now_s"] - first["now_s"]))


def with_up(machines: Lab) -> float:
    laptop, atoll = machines.laptop(), f"{ACTIVATE}; cd reef; atoll"
    laptop.write("reef/train.py", TRAIN)
    sites = "--site ssh://a --site ssh://b"
    laptop.run(f"{atoll} up {STEPS} --setup '{ACTIVATE}' {sites} --detach -- python train.py")
    found = tokens_per_s(machines, laptop.path("/home/u/reef/.atoll/runs/reef/run.invite"))
    laptop.run(f"{atoll} down reef --discard")
    return found


def by_hand(machines: Lab) -> float:
    a, b = machines["a"], machines["b"]
    a.run(f"{ACTIVATE}; atoll init reef {STEPS} --address a:7420")
    a.run(f"{ACTIVATE}; setsid atoll syncer reef >syncer.log 2>&1 &")
    b.write("reef/run.invite", a.run("cat reef/run.invite"))
    for each in (a, b):
        each.write("train.py", TRAIN)
        run = f"atoll run --invite reef/run.invite --name {each.name} -- python train.py"
        each.run(f"{ACTIVATE}; chmod 600 reef/run.invite; setsid {run} >site.log 2>&1 &")
    found = tokens_per_s(machines, a.path("/home/u/reef/run.invite"))
    for each in (a, b):
        each.root("pkill -KILL -u u; rm -rf /home/u/reef /home/u/.atoll")
    return found


def speed() -> dict[str, Any]:
    rates: dict[str, list[float]] = {"up": [], "by_hand": []}
    with lab() as machines:
        machines.sshd("a").root("iptables -I INPUT -p tcp --dport 7420 -j ACCEPT")
        machines.sshd("b")
        for _ in range(TURNS):
            rates["up"].append(round(with_up(machines), 3))
            rates["by_hand"].append(round(by_hand(machines), 3))
    return {"tokens_per_s": rates, "ratio": round(sum(rates["up"]) / sum(rates["by_hand"]), 4)}


def healing() -> dict[str, Any]:
    with tempfile.NamedTemporaryFile("r") as times:
        command = [sys.executable, "-m", "pytest", "-qm", "heavy", "tests/engines", "-k", "heals"]
        subprocess.run(command, cwd=ROOT, env=os.environ | {"ATOLL_TIMES": times.name}, check=True)
        return {"times": [json.loads(line) for line in times]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", choices=("speed", "healing"))
    only = parser.parse_args().only
    if why := why_not():
        print(f"not measured: {why}", file=sys.stderr)
        return 1
    for name, measure in (("speed", speed), ("healing", healing)):
        if only in (None, name):
            report = {"machine": machine(), **measure()}
            print(json.dumps(report, indent=1))
            write_results(f"up-{name}", "cpu", report)
    return 0


if __name__ == "__main__":
    sys.exit(main())
