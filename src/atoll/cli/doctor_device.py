"""`atoll doctor --device`: check training on a device, such as a GPU.

`demo/device_trial.py` trains a small run there, and `demo/device_timing.py` times Atoll's work.
This module judges the results, and estimates the time, memory and disk space that Atoll would add
for the user's model. Under torchrun, every process runs the check.
"""

from __future__ import annotations

import math
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.cli.finding import Finding
from atoll.common.machine import free_disk_bytes, free_memory_bytes
from atoll.core.settings import ProtocolSettings
from atoll.simulator.costs import needs_per_gpu
from atoll.tensors.needs import DISK_SHARE, Needs

if TYPE_CHECKING:
    from atoll.demo.device_timing import Timed

PLEASE_REPORT = "please report this, with this output"


def examine_device(device_name: str, params: int, directory: Path) -> list[Finding]:
    """Check training on a device, and estimate Atoll's overhead for `params` parameters.

    The check is a small run with two sites, one on the device and one on the CPU. Both must end
    with exactly the same model, and the loss must fall to less than a quarter.
    """
    # Deferred: importing torch takes seconds.
    from atoll.common.links import LinkError
    from atoll.demo import device_timing as timing
    from atoll.demo import device_trial as trial

    try:
        with trial.on_device(device_name) as device:
            _progress(f"training a small model on {device} and on the CPU")
            trained, cpu_digest = trial.train_beside_cpu(device)
            _progress("timing cuts and installs")
            timed = timing.time_stages(device, params)
            free_device_bytes = timing.free_device_bytes(device)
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
    num_local_processes = int(os.environ.get("LOCAL_WORLD_SIZE", world_size))
    return [
        training,
        _examine_speed(timed, params),
        _examine_memory(needs, num_local_processes, free_device_bytes),
        _examine_disk_for_copy(num_local_processes * needs.disk, directory),
    ]


def _progress(doing: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        print(f"{doing}...", file=sys.stderr, flush=True)


def _examine_speed(timed: Timed, params: int) -> Finding:
    """Atoll's time per round of H steps, scaled up to a model with `params` parameters.

    In a round, a site *cuts* each fragment of the model (copies and encodes its update) and
    *installs* the merged version. If H steps take less time than that, rounds get longer.
    """
    round_s = (timed.cut_s + timed.install_s) * params  # `timed` is in seconds per parameter
    H = ProtocolSettings().H  # the default
    stages = ", ".join(f"{name} {stage_s * params:.1f}" for name, stage_s in timed.stages_s.items())
    value = (
        f"{params:.3g} parameters: a round needs {round_s:.1f} s (cuts {timed.cut_s * params:.1f}, "
        f"installs {timed.install_s * params:.1f})\nCPU seconds in rank 0: {stages}"
        f"\nshortest step: {round_s / H:.2f} s with H = {H}"
    )
    note = "scaled up from one fragment. With faster steps, this site is merged less often"
    if timed.why_slow:  # the fused kernels can't be used
        return Finding("speed", "warn", value, timed.why_slow)
    return Finding("speed", "ok", value, note)


def _examine_memory(
    needed: Needs, num_local_processes: int, free_device_bytes: int | None
) -> Finding:
    """Check this machine's free memory. `needed` is what each process needs, in bytes."""
    free_bytes = free_memory_bytes()
    host_bytes = needed.host * num_local_processes
    pinned_bytes = needed.pinned * num_local_processes
    value = (
        f"host {host_bytes / 1e9:.1f} GB of {free_bytes / 1e9:.1f} free "
        f"({pinned_bytes / 1e9:.1f} pinned), each device {needed.device / 1e9:.1f} GB"
    )
    value += "" if free_device_bytes is None else f" of {free_device_bytes / 1e9:.1f} free"
    note = "calculated for sharded fp32 weights, on top of what training needs"
    if host_bytes > free_bytes or needed.device > (free_device_bytes or math.inf):
        return Finding("memory", "warn", value, f"{note}. Too little to train all of these weights")
    return Finding("memory", "ok", value, note)


def _examine_disk_for_copy(needed_bytes: int, directory: Path) -> Finding:
    """Check the disk space for a site's optional copy of the model, which speeds up restarts."""
    free_bytes = free_disk_bytes(directory)
    value = f"{needed_bytes / 1e9:.1f} GB of disk, of {free_bytes / 1e9:.1f} free"
    if needed_bytes > DISK_SHARE * free_bytes:  # a site uses at most this share of the free space
        note = f"with less than {needed_bytes / DISK_SHARE / 1e9:.1f} GB free, a site keeps no copy"
        return Finding("model's copy", "warn", value, f"{note}, and a restart downloads the model")
    return Finding("model's copy", "ok", value)
