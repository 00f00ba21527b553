"""`atoll doctor`: check whether this machine is ready for a run.

It changes nothing on this machine. To check a bucket, it writes a few small files there and deletes
them.
"""

from __future__ import annotations

import importlib
import os
import secrets
import shutil
import socket
import time
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Annotated, Literal

import typer
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from atoll.blobs import StoreError
from atoll.blobs.places import check_store, checked_place, store_at
from atoll.cli.output import AsJson, page, print_json

LITTLE_DISK_BYTES = 5_000_000_000
PROBES = 7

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
    as_json: AsJson = False,
) -> None:
    """Check whether this machine is ready.

    The exit code is 1 if a check fails. Warnings don't count as failures.
    """
    findings = examine(directory)
    if place:
        findings.append(examine_place(place))
    is_ready = all(each.status != "fail" for each in findings)
    if as_json:
        rows = [asdict(each) for each in findings]
        print_json({"command": "doctor", "ok": is_ready, "findings": rows})
    else:
        show(findings, page())
    if not is_ready:
        raise typer.Exit(1)


def examine(directory: Path) -> list[Finding]:
    """Run all checks on this machine."""
    return [examine_torch(), examine_disk(directory), examine_congestion_control()]


def examine_place(place: str) -> Finding:
    """Check whether a run can be stored in this place, and how long requests take."""
    times: dict[str, list[float]] = {"write": [], "read": [], "list": []}
    try:
        address = checked_place(place)
        blobs = store_at(f"{address}/atoll-doctor")
        check_store(blobs)
        names = [f"probe/{secrets.token_hex(8)}" for _ in range(PROBES)]
        for name in names:
            for what, request in (
                ("write", partial(blobs.create, name, b"?")),
                ("read", partial(blobs.get, name)),
                ("list", partial(blobs.names, "probe")),
            ):
                began_s = time.perf_counter()
                request()
                times[what].append(time.perf_counter() - began_s)
        blobs.delete(names)
    except StoreError as error:
        return Finding("place", "fail", str(error))
    took = ", ".join(f"{what} {1000 * median(each):.0f} ms" for what, each in times.items())
    note = (
        "it works. Turn off versioning in this bucket (Atoll can't check that): otherwise "
        "you keep paying for deleted files"
    )
    return Finding("place", "ok", f"{address}: {took}", note)


def show(findings: list[Finding], console: Console) -> None:
    """Print the findings, and whether the machine is ready."""
    table = Table(box=None, show_header=False, pad_edge=False)
    for each in findings:
        status = f"[{_COLOURS[each.status]}]{each.status}[/]"
        table.add_row(status, each.name, escape("\n".join(filter(None, [each.value, each.note]))))
    console.print(table)
    if names := [each.name for each in findings if each.status == "fail"]:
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
    return Finding("torch", "ok", f"{version}, no accelerator", "training uses the CPU")


def examine_disk(directory: Path) -> Finding:
    """Free space on the disk for runs, and whether we can write there."""
    nearest = next(
        each for each in [directory.absolute(), *directory.absolute().parents] if each.exists()
    )
    free_bytes = shutil.disk_usage(nearest).free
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
