"""The options that each site chooses for itself. The run's settings are in `run_terms.py`."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import dataclass, replace
from pathlib import Path

import torch.distributed as dist

from atoll.common.protocol import site
from atoll.core.settings import LEAVE_S


@dataclass(frozen=True, slots=True)
class SiteOptions:
    """Options that can differ between sites."""

    max_up_mbit_s: float = 0.0
    """Upload speed limit in Mbit/s. 0 means no limit."""
    join_s: float = 300.0
    """How long `join` may wait without progress, first for the syncer and then for the model."""
    leave_s: float = LEAVE_S
    """How long the learner may take to send its remaining work when it leaves, on top of the time
    that a slow link needs. This counts from the end of its last step.
    """
    leave_on: tuple[signal.Signals, ...] = ()
    """Signals, such as SIGTERM, after which `step()` returns False. The learner then
    sends its remaining work. A second signal ends the process immediately.
    """
    checkpoint: Path | None = None
    """A local folder in which to keep a copy of the run's model, so that a restart only downloads
    what is new. If None, the Trainer callbacks use the Trainer's folder, and other loops keep none.
    """
    max_alone_s: float = 0.0
    """After this long without the syncer, `step()` returns False. 0 means no limit."""
    same_data: dist.ProcessGroup | None = None
    """The group of processes that train on the same batches. For tensor parallelism, pass
    `mesh["tp"].get_group()`. If None, each process has its own batches."""
    tapes: Path | None = None
    """A folder in which to record this learner's decisions. If None, nothing is recorded."""


def with_environment(options: SiteOptions) -> SiteOptions:
    """Add the options that `atoll run` sets through the environment: the checkpoint folder, and
    leaving on SIGTERM.
    """
    path = os.environ.get(site.CHECKPOINT)
    if options.checkpoint is None and path:
        options = replace(options, checkpoint=Path(path))
    if site.is_supervised() and threading.current_thread() is threading.main_thread():
        leave_on = tuple({*options.leave_on, signal.SIGTERM})
        options = replace(options, leave_on=leave_on, leave_s=float(os.environ[site.LEAVE_S]))
    return options
