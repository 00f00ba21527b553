"""`atoll doctor`: check whether this machine is ready for a run.

Each check returns a `Finding`. Torch, the disk and TCP congestion control are always checked; a
bucket and a device (such as a GPU) only on request.

The command leaves nothing behind. To check a bucket, it writes a few small files there and deletes
them. To check a device, it trains a small run in a temporary folder.
"""

from __future__ import annotations

import importlib
import math
import os
import secrets
import socket
import sys
import time
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Annotated, Literal

import typer
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from atoll.cli.output import AsJson, print_json, table_console
from atoll.common.machine import free_disk_bytes, free_memory_bytes, nearest_existing
from atoll.common.store import StoreError
from atoll.common.store.places import check_store, checked_place, store_at
from atoll.core.settings import ProtocolSettings
from atoll.deleting import delete_stored
from atoll.simulator.costs import needs_per_gpu
from atoll.tensors.sizes import DISK_SHARE, Needs

if TYPE_CHECKING:
    from atoll.demo.device_trial import Timed

PLEASE_REPORT = "please report this, with this output"
LITTLE_DISK_BYTES = 5_000_000_000
"""Less free disk space than this gets a warning."""
NUM_PROBES = 7
"""How many files are written to a bucket to measure its median latency."""

_COLOURS = {"ok": "green", "warn": "yellow", "fail": "red"}


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. `note` says what it means for a run, and the fix if there is one."""

    name: str
    status: Literal["ok", "warn", "fail"]
    value: str
    note: str = ""


def doctor(
    place: Annotated[str, typer.Argument(help="Also check this bucket, such as s3://NAME.")] = "",
    directory: Annotated[
        Path, typer.Option("--dir", help="The folder for your runs; its disk is checked.")
    ] = Path(),
    device: Annotated[
        str, typer.Option(help="Also train on this device, such as cuda. Works under torchrun too.")
    ] = "",
    params: Annotated[
        float, typer.Option(min=1e3, max=1e13, help="With --device: your model's parameter count.")
    ] = 7e9,
    as_json: AsJson = False,
) -> None:
    """Check whether this machine is ready.

    The exit code is 1 if a check fails. Warnings don't count as failures.
    """
    findings = examine(directory)
    if place:
        findings.append(examine_place(place))
    if device:
        findings += examine_device(device, int(params), directory)
    is_ready = all(finding.status != "fail" for finding in findings)
    if device and os.environ.get("RANK", "0") != "0":
        return  # under torchrun, only rank 0 prints
    if as_json:
        rows = [asdict(finding) for finding in findings]
        print_json({"command": "doctor", "ok": is_ready, "findings": rows})
    else:
        show(findings, table_console())
    if not is_ready:
        raise typer.Exit(1)


def examine(directory: Path) -> list[Finding]:
    """Run the checks that need no options."""
    return [examine_torch(), examine_disk(directory), examine_congestion_control()]


def examine_place(place: str) -> Finding:
    """Check whether a run can be stored in this bucket or shared folder, and time its requests."""
    times: dict[str, list[float]] = {"write": [], "read": [], "list": []}
    try:
        address = checked_place(place)
        blobs = store_at(f"{address}/atoll-doctor")
        check_store(blobs)
        names = [f"probe/{secrets.token_hex(8)}" for _ in range(NUM_PROBES)]
        for name in names:
            for what, request in (
                ("write", partial(blobs.create, name, b"?")),
                ("read", partial(blobs.get, name)),
                ("list", partial(blobs.names, "probe")),
            ):
                began_s = time.perf_counter()
                request()
                times[what].append(time.perf_counter() - began_s)
        delete_stored(blobs, names)
    except StoreError as error:
        return Finding("place", "fail", str(error))
    took = ", ".join(f"{what} {1000 * median(times_s):.0f} ms" for what, times_s in times.items())
    note = (
        "it works. Turn off versioning in this bucket (Atoll can't check that): otherwise "
        "you keep paying for deleted files"
    )
    return Finding("place", "ok", f"{address}: {took}", note)


def examine_device(name: str, params: int, directory: Path) -> list[Finding]:
    """Check training on a device, and estimate Atoll's overhead for `params` parameters.

    The check is a small run with two sites, one on the device and one on the CPU. Both must end
    with exactly the same model, and the loss must fall to less than a quarter.
    """
    from atoll.common.links import LinkError
    from atoll.demo import device_trial as trial

    try:
        with trial.on_device(name) as device:
            _progress(f"training a small model on {device} and on the CPU")
            trained, cpu_digest = trial.train_beside_cpu(device)
            _progress("timing cuts and installs")
            timed, free_bytes = trial.time_stages(device, params), trial.free_device_bytes(device)
    except (LinkError, ValueError, RuntimeError) as error:
        return [Finding("device", "fail", str(error))]
    world_size = int(os.environ.get("WORLD_SIZE", "1"))
    losses = (
        f"{world_size} x {device.type}: loss {trained.first_loss:.2f} -> {trained.last_loss:.3f}"
    )
    if trained.digest != cpu_digest:
        training = Finding(
            "device", "fail", losses, f"its model differs from the CPU's: {PLEASE_REPORT}"
        )
    elif not trained.last_loss < trained.first_loss / 4:
        training = Finding(
            "device", "fail", losses, f"the run's model didn't learn: {PLEASE_REPORT}"
        )
    else:
        note = "after a restart and an evaluation, its final model is bit-identical to the CPU's"
        training = Finding("device", "ok", losses, note)
    num_fragments = ProtocolSettings().for_model(params).P
    needs = needs_per_gpu(params, num_fragments, world_size, value_bytes=4, codec="int4")
    num_local = int(os.environ.get("LOCAL_WORLD_SIZE", world_size))
    return [
        training,
        _examine_speed(timed, params),
        _examine_memory(needs, num_local, free_bytes),
        _examine_disk_for_copy(num_local * needs.disk, directory),
    ]


def _progress(doing: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        print(f"{doing}...", file=sys.stderr, flush=True)


def _examine_speed(timed: Timed, params: int) -> Finding:
    """Atoll's time per round of H steps, scaled up to a model with `params` parameters.

    In a round, a site *cuts* each fragment of the model (copies and encodes its update) and
    *installs* the merged version. If H steps take less time than that, rounds get longer.
    """
    round_s, H = (timed.cut_s + timed.install_s) * params, ProtocolSettings().H
    stages = ", ".join(f"{name} {stage_s * params:.1f}" for name, stage_s in timed.stages_s.items())
    value = (
        f"{params:.3g} parameters: a round needs {round_s:.1f} s (cuts {timed.cut_s * params:.1f}, "
        f"installs {timed.install_s * params:.1f})\nCPU seconds in rank 0: {stages}"
        f"\nshortest step: {round_s / H:.2f} s with H = {H}"
    )
    note = "scaled up from one fragment. With faster steps, this site is merged less often"
    if timed.why_slow:
        return Finding("speed", "warn", value, timed.why_slow)
    return Finding("speed", "ok", value, note)


def _examine_memory(needed: Needs, num_local: int, free_device_bytes: int | None) -> Finding:
    """Check the free memory for `num_local` processes on this machine, which each need `needed`."""
    free_bytes = free_memory_bytes()
    value = (
        f"host {needed.host * num_local / 1e9:.1f} GB of {free_bytes / 1e9:.1f} free "
        f"({needed.pinned * num_local / 1e9:.1f} pinned), each device {needed.device / 1e9:.1f} GB"
    )
    value += "" if free_device_bytes is None else f" of {free_device_bytes / 1e9:.1f} free"
    note = "calculated for sharded fp32 weights, on top of what training needs"
    if needed.host * num_local > free_bytes or needed.device > (free_device_bytes or math.inf):
        return Finding("memory", "warn", value, f"{note}. Too little to train all of these weights")
    return Finding("memory", "ok", value, note)


def _examine_disk_for_copy(needed_bytes: int, directory: Path) -> Finding:
    """Check the disk space for a site's optional copy of the model, which speeds up restarts."""
    free_bytes = free_disk_bytes(directory)
    value = f"{needed_bytes / 1e9:.1f} GB of disk, of {free_bytes / 1e9:.1f} free"
    if needed_bytes > DISK_SHARE * free_bytes:
        note = f"with less than {needed_bytes / DISK_SHARE / 1e9:.1f} GB free, a site keeps no copy"
        return Finding("model's copy", "warn", value, f"{note}, and a restart downloads the model")
    return Finding("model's copy", "ok", value)


def show(findings: list[Finding], console: Console) -> None:
    """Print the findings, and whether the machine is ready."""
    table = Table(box=None, show_header=False, pad_edge=False)
    for finding in findings:
        status = f"[{_COLOURS[finding.status]}]{finding.status}[/]"
        table.add_row(
            status, finding.name, escape("\n".join(filter(None, [finding.value, finding.note])))
        )
    console.print(table)
    names = [finding.name for finding in findings if finding.status == "fail"]
    if names:
        console.print(f"Not ready: {', '.join(names)}.")
    else:
        console.print("Ready.")


def examine_torch() -> Finding:
    """The version of torch, and the accelerators that it sees."""
    try:
        torch = importlib.import_module("torch")
    except ImportError as error:
        return Finding(
            "torch", "fail", f"cannot be imported: {error}", "install torch 2.7 or newer"
        )
    version = str(torch.__version__)
    if torch.cuda.is_available():
        names = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
        return Finding("torch", "ok", f"{version}, {', '.join(names)}")
    if torch.accelerator.is_available():
        return Finding("torch", "ok", f"{version}, {torch.accelerator.current_accelerator()}")
    return Finding("torch", "ok", f"{version}, no accelerator", "training uses the CPU")


def examine_disk(directory: Path) -> Finding:
    """Free space on the disk for runs, and whether we can write there."""
    nearest, free_bytes = nearest_existing(directory), free_disk_bytes(directory)
    value = f"{free_bytes / 1e9:.1f} GB free at {nearest}"
    if not os.access(nearest, os.W_OK):
        return Finding("disk", "fail", value, "not writable: choose another --dir")
    if free_bytes < LITTLE_DISK_BYTES:
        note = "a syncer writes up to 2 bytes per parameter every H steps, plus snapshots"
        return Finding("disk", "warn", value, note)
    return Finding("disk", "ok", value)


def examine_congestion_control() -> Finding:
    """Check whether BBR congestion control is available, by trying it on a socket."""
    try:
        with socket.socket() as probe:
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    except (OSError, AttributeError):  # AttributeError: this OS has no TCP_CONGESTION
        note = (
            "BBR improves throughput on lossy links. To enable it on Linux, run as root: "
            "modprobe tcp_bbr && "
            "sysctl -w net.ipv4.tcp_allowed_congestion_control='reno cubic bbr'"
        )
        return Finding("bbr", "warn", "not available", note)
    return Finding("bbr", "ok", "available")
