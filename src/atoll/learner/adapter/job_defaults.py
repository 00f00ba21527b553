"""Checks the `Job` that an adapter has described, and fills in what the adapter left open."""

from __future__ import annotations

import math
import os
from dataclasses import replace

from atoll.common.protocol import site
from atoll.core.job import Job
from atoll.learner.errors import JoinError
from atoll.learner.join import count_processes
from atoll.learner.run_terms import RunTerms
from atoll.learner.site_options import SiteOptions, same_data_ranks

NO_CLIPPING = 1e18
"""A gradient-clipping limit this high means that clipping is off."""


def check_job(job: Job) -> None:
    """Raise JoinError if the job's length or accumulation is invalid."""
    if job.steps and job.epochs:
        raise JoinError("a job has either steps or epochs: leave one of them out")
    if job.epochs and not job.data.num_batches:
        raise JoinError("a length in epochs needs a loader that has a length: give steps instead")
    if job.accumulation < 1 or not (0 <= job.steps < math.inf and 0 <= job.epochs < math.inf):
        raise JoinError("a job's accumulation has to be 1 or more, and its length 0 or more")


def completed_job(job: Job, terms: RunTerms, options: SiteOptions) -> Job:
    """Return `job` with Atoll's defaults, and with the run's `[job] training` if that is set."""
    # Processes that get the same samples, as in tensor parallelism, count as one replica.
    processes_per_replica = len(same_data_ranks(options) or [0])
    return replace(
        job,
        data=replace(job.data, source=job.data.source or os.environ.get(site.DATA_SOURCE, "")),
        epochs=float(job.epochs),
        training=job.training if terms.job.training == "auto" else terms.job.training,
        replicas=job.replicas or count_processes() // processes_per_replica,
        clipping=float(job.clipping) if 0 < job.clipping < NO_CLIPPING else 0.0,
    )
