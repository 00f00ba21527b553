"""The options that each site chooses for itself. The run's settings are in `run_terms.py`."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch.distributed as dist
from torch import nn

from atoll.common.protocol import site
from atoll.core.settings import LEAVE_S
from atoll.learner.distributed.module_pieces import tensor_parallel_ranks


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
    same_data: dist.ProcessGroup | Sequence[int] | None = None
    """The processes that train on the same batches as this one, as a group or as a list of ranks:
    all of its tensor-parallel peers and pipeline stages. If None, they are the processes along a
    dimension called "tp" of the model's device mesh. Without that, each has its own batches."""
    tapes: Path | None = None
    """A folder in which to record this learner's decisions. If None, nothing is recorded."""


def same_data_ranks(options: SiteOptions) -> Sequence[int] | None:
    """`options.same_data` as a list of ranks."""
    if options.same_data is None or isinstance(options.same_data, Sequence):
        return options.same_data
    return dist.get_process_group_ranks(options.same_data)


def with_same_data(options: SiteOptions, models: Sequence[nn.Module]) -> SiteOptions:
    """Fill in `same_data` from the device meshes of these models, unless it is set."""
    if options.same_data is not None:
        return options
    return replace(options, same_data=tensor_parallel_ranks(models))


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
