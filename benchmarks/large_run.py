"""A billion parameters in bf16 with two real learners, on a server or through S3. Linux only.

Everything is real except for the training: the commands, TLS, the syncer, the learners and the
export, with default settings. A step adds noise to a quarter of the weights and then waits, as it
would for a GPU. There are no gradients and no optimizer, which wouldn't fit into this memory.

The second learner joins late, with other weights. Then the syncer is killed and started again. The
benchmark fails unless both learners' work is merged after that, both end with the same model, and
the export equals it bit for bit. It needs 23 GB of memory, or 6 with `--s3`.

    python benchmarks/large_run.py [--params 1e9] [--step-s 5]
    python benchmarks/large_run.py --s3 --params 2e8      # needs the extra `s3-server`
"""

from __future__ import annotations

import argparse
import hashlib
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from _common import instructions, machine, write_results
from _syncer import family_of, peak_bytes
from safetensors import safe_open
from torch import Tensor, nn

import atoll
from atoll.common.observe.status import Status
from atoll.common.protocol.addresses import Address
from atoll.common.syncer_client import fetch_status
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.tensors.raw_bytes import byte_view

sys.path.insert(0, str(Path(__file__).parents[1] / "scripts"))
from s3_server import s3_server

WIDTH = 2048
WAIT_S = 1800.0


def model_of(params: float, seed: int) -> nn.Module:
    """Blocks of 33.6M parameters. The norms vary, so the run takes the model as pretrained."""
    torch.manual_seed(seed)
    with torch.device("meta"):
        sizes = ((WIDTH, 4 * WIDTH), (4 * WIDTH, WIDTH))
        model = nn.Sequential(
            *(
                nn.Sequential(nn.RMSNorm(WIDTH), *(nn.Linear(*size, bias=False) for size in sizes))
                for _ in range(round(params / (8 * WIDTH**2)))
            )
        )
    model = model.to(torch.bfloat16).to_empty(device="cpu")
    noise = (0.02 * torch.randn(5 * WIDTH**2)).bfloat16()
    for number, each in enumerate(model.parameters()):
        each.detach().view(-1).copy_(noise[number : number + each.numel()])
    return model


def digests_of(tensors: Iterable[tuple[str, Tensor]]) -> dict[str, str]:
    return {n: hashlib.sha256(byte_view(t.detach().bfloat16())).hexdigest() for n, t in tensors}


def learn(invite: str, name: str, params: float, step_s: float, parent: Connection) -> None:
    torch.set_num_threads(1)
    model = model_of(params, seed=ord(name))
    weights = [each.detach() for each in model.parameters()]
    first, began_s, began_cpu_s = digests_of(model.named_parameters()), time.monotonic(), cpu_s()
    with atoll.join(model, invite=invite, name=name) as learner:
        report = {"join_s": time.monotonic() - began_s, "join_cpu_s": cpu_s() - began_cpu_s}
        num_fragments = len(fetch_status(invite_at(Path(invite)))["fragments"])
        began_cpu_s, version, own_s, steps_s = cpu_s(), learner.version, 0.0, list[float]()
        while True:
            due_s, before_s = time.monotonic() + step_s, time.thread_time()
            for each in weights[len(steps_s) % 4 :: 4]:
                each.add_((1e-3 * torch.randn(each.shape[-1])).bfloat16())
            own_s += time.thread_time() - before_s
            time.sleep(max(0.0, due_s - time.monotonic()))
            before_s = time.thread_time()
            if not learner.step(tokens=1000):
                break
            steps_s.append(time.thread_time() - before_s)
        num_rounds = (learner.version - version) / num_fragments
    numel = num_rounds * sum(each.numel() for each in weights)
    report["cost"] = (cpu_s() - began_cpu_s - own_s) / numel * 1e9
    report["cost_in_step"] = sum(steps_s) / numel * 1e9
    report["peak_gb"] = peak_bytes(os.getpid()) / 1e9
    parent.send((report, first, digests_of(model.named_parameters())))


def cpu_s() -> float:
    return time.process_time()


def command(*arguments: object) -> list[str]:
    return [sys.executable, "-m", "atoll", *map(str, arguments)]


def new_run(folder: Path, s3: bool = False, num_steps: int = 10**6) -> None:
    port = free_port()
    where = ["--at", "s3://runs"] if s3 else ["--address", f"127.0.0.1:{port}"]
    init = command("init", folder, "--steps", num_steps, *where)
    subprocess.run(init, check=True, stdout=subprocess.DEVNULL)
    if not s3:  # a run on this machine alone has no TLS, so make its keys again
        for path in (*(folder / "keys").iterdir(), RunFolder(folder).invite):
            path.unlink()
        RunFolder(folder).create_keys("reef", [Address("127.0.0.1", port)], has_tls=True)


def run(stack: ExitStack, home: Path, asked: argparse.Namespace) -> dict[str, Any]:
    new_run(folder := home / "reef", asked.s3)
    invite, spawn = str(RunFolder(folder).invite), multiprocessing.get_context("spawn")
    children: list[Any] = []

    def start_syncer() -> subprocess.Popen[bytes]:
        syncer = stack.enter_context(subprocess.Popen(command("syncer", folder)))
        stack.callback(syncer.kill)
        return syncer

    def start_learner(name: str) -> Connection:
        ours, theirs = spawn.Pipe()
        arguments = (invite, name, asked.params, asked.step_s, theirs)
        children.append(spawn.Process(target=learn, args=arguments))
        children[-1].start()
        stack.callback(children[-1].kill)
        theirs.close()
        return ours

    def wait(what: str, is_there: Callable[[Status], object]) -> Status:
        until_s = time.monotonic() + WAIT_S
        while time.monotonic() < until_s and all(each.is_alive() for each in children):
            if (status := fetch_status(invite_at(folder))).get("fragments") and is_there(status):
                print(f"{time.monotonic() - began_s:6.0f} s  {what}", flush=True)
                return status
            time.sleep(0.5)
        raise SystemExit(f"this never happened: {what}")

    def all_merged(name: str, since: Status) -> Callable[[Status], bool]:
        """Whether every fragment has a newer version than then, with this learner's work."""
        before = [each["version"] for each in since["fragments"]]
        return lambda status: (
            status["learners"].get(name, {}).get("merged_in") == len(before)
            and all(
                each["version"] > then
                for each, then in zip(status["fragments"], before, strict=True)
            )
        )

    began_s, syncer = time.monotonic(), start_syncer()
    pipes = {"a": start_learner("a")}
    status = wait("a has joined", lambda status: status["phase"] == "training")
    status = wait("a is merged in every fragment", all_merged("a", status))
    pipes["b"] = start_learner("b")
    status = wait("b has joined, and is merged in every fragment", all_merged("b", status))
    report: dict[str, Any] = {"syncer_peak_gb": sum(map(peak_bytes, family_of(syncer.pid))) / 1e9}
    syncer.kill()
    syncer.wait()
    killed_s, epoch, syncer = time.monotonic(), status["epoch"], start_syncer()
    status = wait("the syncer was killed, and is back", lambda status: status["epoch"] > epoch)
    report["restart_s"] = time.monotonic() - killed_s
    wait("it merges again", lambda status: status["counts"]["merges"])
    report["restart_merged_s"] = time.monotonic() - killed_s
    for name in pipes:
        last = wait(f"{name} is merged in every fragment again", all_merged(name, status))
    report["merging"], report["versions"] = (
        last["merging"],
        [e["version"] for e in last["fragments"]],
    )
    subprocess.run(command("down", folder, "--only-stop"), check=True)
    found = {name: pipe.recv() for name, pipe in pipes.items()}
    report["learners"] = {name: metrics for name, (metrics, *_) in found.items()}

    began_s = time.monotonic()
    export = subprocess.Popen(command("export", folder, "--out", home / "model"))
    _, code, usage = os.wait4(export.pid, 0)
    export.returncode = code
    report["export"] = {"s": time.monotonic() - began_s, "peak_gb": usage.ru_maxrss / 1e6}
    exported: dict[str, str] = {}
    for path in (home / "model").glob("*.safetensors"):
        with safe_open(path, "pt") as file:
            exported |= digests_of((name, file.get_tensor(name)) for name in file.keys())  # noqa: SIM118
    (_, first, a), (_, _, b) = found.values()
    if code or not exported == a == b or any(first[name] == a[name] for name in a):
        raise SystemExit("the export and the learners' models differ, or a tensor wasn't trained")
    print(f"the export equals both learners' model, in all {len(a)} tensors")
    return report


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--params", type=float, default=1e9)
    parser.add_argument("--step-s", type=float, default=5.0)
    parser.add_argument("--s3", action="store_true", help="run in a bucket of a local S3 server")
    parser.add_argument("--quick", action="store_true", help="don't write the results")
    asked = parser.parse_args()
    numel = round(asked.params / (8 * WIDTH**2)) * (8 * WIDTH**2 + WIDTH)
    about = {"machine": machine(), "instructions": instructions(), "parameters": numel}
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-bench-")))
        if asked.s3:
            stack.enter_context(s3_server(home / "s3"))
        report = json.loads(
            json.dumps(run(stack, home, asked)), parse_float=lambda x: round(float(x), 2)
        )
    print(json.dumps(report, indent=1))
    if not asked.quick:
        case = f"{numel / 1e6:.0f}m-{'s3' if asked.s3 else 'server'}"
        write_results("large_run", case, about | {"step_s": asked.step_s} | report)


if __name__ == "__main__":
    main()
