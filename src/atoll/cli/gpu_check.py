"""`atoll gpu-check`: try Atoll on this machine's GPUs, and print a report for an issue.

`demo/gpu_check/` runs the checks. This module words the report, in Markdown.
"""

from __future__ import annotations

import platform
import sys
from dataclasses import asdict
from importlib import metadata
from typing import Annotated

import typer

from atoll import __version__
from atoll.cli.display import stopped_by_sigterm
from atoll.cli.output import AsJson, print_json
from atoll.demo.gpu_check.checks import LEAST_GAIN, PACKAGES, Results, run_checks


def gpu_check(
    model: Annotated[
        str, typer.Option(help="The language model to fine-tune: a name on the Hub, or a folder.")
    ] = "distilbert/distilgpt2",
    as_json: AsJson = False,
) -> None:
    """Test Atoll on this machine's GPUs, and print a report for an issue.

    This fine-tunes a small model with Hugging Face's Trainer: once alone, and once at two sites, of
    which one is killed. With two GPUs, it also tests a site with two processes. It takes about five
    minutes, and needs the `hf` extra. It downloads the model, and uploads nothing.

    The exit code is 1 if a check fails.
    """
    with stopped_by_sigterm():
        results = run_checks(model, say=lambda text: print(text, file=sys.stderr, flush=True))
    if as_json:
        print_json({"command": "gpu-check", "ok": results.has_passed, **asdict(results)})
    else:
        print("", *report_lines(results), sep="\n")
    if not results.has_passed:
        raise typer.Exit(1)


def report_lines(results: Results) -> list[str]:
    """The report, with a row for each check, and the output of each command that failed."""
    versions = [f"{name} {metadata.version(name)}" for name in PACKAGES]
    lines = [
        f"### Atoll {__version__} GPU check: {'passed' if results.has_passed else 'FAILED'}",
        "",
        "| check | result |",
        "|---|---|",
        *(f"| {name} | {result} |" for name, result in _rows(results)),
        f"| versions | {', '.join(versions)}, Python {platform.python_version()} |",
        f"| system | {platform.platform()} |",
    ]
    for failure in results.failures:
        lines += ["", f"**Failed: {failure.check}**", "", "```text", failure.output, "```"]
    return lines


def _rows(results: Results) -> list[tuple[str, str]]:
    probe, alone, pair = results.probe, results.alone, results.pair
    if probe is None:
        return []
    rows = [
        ("devices", ", ".join(probe.gpus) + f" ({probe.runtime})" if probe.gpus else "CPU only"),
        ("training", f"LoRA on {results.model}, {results.steps:,} steps in fp32"),
    ]
    if alone:
        loss = f"held-out loss {probe.loss:.3f} -> {alone.loss:.3f}"
        rows.append(("one device", f"{loss} in {alone.train_s:.0f} s"))
    if pair:
        loss = f"held-out loss {probe.loss:.3f} -> {pair.loss:.3f}"
        rows.append(("two sites", f"{loss} in {pair.train_s:.0f} s"))
    if results.gain_kept is not None:
        gain = f"{results.gain_kept:.0%} of one device's improvement"
        rows.append(("gain kept", f"{gain} (at least {LEAST_GAIN:.0%} passes)"))
    if alone and pair:
        rows.append(("speed-up", _speed_up(len(probe.gpus), alone.train_s / pair.train_s)))
    if results.back_after_s is not None:
        rows.append(("killed site", f"trained again after {results.back_after_s:.0f} s"))
    if results.has_doctor_passed:
        is_sharded = len(probe.gpus) > 1
        name = "two processes" if is_sharded else "one process"
        note = "" if is_sharded else ". A site with two processes needs two GPUs"
        rows.append((name, f"same final weights as a site on the CPU, bit for bit{note}"))
    return rows


def _speed_up(num_gpus: int, ratio: float) -> str:
    if num_gpus > 1:
        return f"{ratio:.2f} times, including the time that the kill cost"
    return f"not measured, because both sites share {'one GPU' if num_gpus else 'the CPU'}"
