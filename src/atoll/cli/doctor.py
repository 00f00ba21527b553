"""`atoll doctor`: check whether this machine is ready for a run.

Each check returns a `Finding`. Torch, the disk and TCP congestion control are always checked; a
bucket and a device (such as a GPU; `doctor_device.py`) only on request.

The command leaves nothing behind. To check a bucket, it writes a few small files there and deletes
them. To check a device, it trains a small run in a temporary folder.
"""

from __future__ import annotations

import importlib
import os
import secrets
import socket
import time
from dataclasses import asdict
from functools import partial
from pathlib import Path
from statistics import median
from typing import Annotated

import typer
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from atoll.cli.doctor_device import examine_device
from atoll.cli.finding import Finding
from atoll.cli.output import AsJson, print_json, table_console
from atoll.common.machine import free_disk_bytes, nearest_existing
from atoll.common.store import StoreError
from atoll.common.store.places import check_store, checked_place, store_at
from atoll.deleting import delete_stored

LITTLE_DISK_BYTES = 5_000_000_000
"""Less free disk space than this gets a warning."""
NUM_PROBES = 7
"""How many files are written to a bucket to measure its median latency."""

_COLOURS = {"ok": "green", "warn": "yellow", "fail": "red"}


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
    latencies_s: dict[str, list[float]] = {"write": [], "read": [], "list": []}
    try:
        address = checked_place(place)
        store = store_at(f"{address}/atoll-doctor")
        check_store(store)
        names = [f"probe/{secrets.token_hex(8)}" for _ in range(NUM_PROBES)]
        for name in names:
            for what, request in (
                ("write", partial(store.create, name, b"?")),
                ("read", partial(store.get, name)),
                ("list", partial(store.names, "probe")),
            ):
                began_s = time.perf_counter()
                request()
                latencies_s[what].append(time.perf_counter() - began_s)
        delete_stored(store, names)
    except StoreError as error:
        return Finding("place", "fail", str(error))
    took = ", ".join(
        f"{what} {1000 * median(times_s):.0f} ms" for what, times_s in latencies_s.items()
    )
    note = (
        "it works. Turn off versioning in this bucket (Atoll can't check that): otherwise "
        "you keep paying for deleted files"
    )
    return Finding("place", "ok", f"{address}: {took}", note)


def show(findings: list[Finding], console: Console) -> None:
    """Print the findings, and whether the machine is ready."""
    table = Table(box=None, show_header=False, pad_edge=False)
    for finding in findings:
        status = f"[{_COLOURS[finding.status]}]{finding.status}[/]"
        table.add_row(
            status, finding.name, escape("\n".join(filter(None, [finding.value, finding.note])))
        )
    console.print(table)
    failed = [finding.name for finding in findings if finding.status == "fail"]
    if failed:
        console.print(f"Not ready: {', '.join(failed)}.")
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
