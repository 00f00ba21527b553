"""Advises a user whose command would divide its work better with a placeholder.

A *placeholder*, such as `{batch:8}` in place of the number 8, lets the launcher divide that number
among the sites (`core/placeholders.py`). The launcher passes the command in the environment.
"""

from __future__ import annotations

import json
import os

from atoll.common.protocol import site
from atoll.core.job import Assignment, Job
from atoll.core.placeholder_advice import for_loop, for_trainer
from atoll.core.placeholders import division_of


def placeholder_advice(job: Job, assignment: Assignment, num_sites: int) -> str:
    """Suggest placeholders, such as `{batch:8}`, for the user's command; "" if none would help."""
    if site.COMMAND not in os.environ:
        return ""
    words = json.loads(os.environ[site.COMMAND])
    if assignment.ends_itself:  # a script's own loop
        return for_loop(words, max(2, num_sites))
    # A trainer: suggest dividing its batch size, if that divides the work further than dividing its
    # accumulation has. With two sites, whole batches do nearly as well.
    may_gain = assignment.batch in ("divided", "no_divisor") and num_sites > 2
    has_placeholders = site.MARKS in os.environ
    if not may_gain or not job.data.num_rows or has_placeholders:
        return ""
    if division_of(job.data.batch_size, num_sites) > assignment.division:
        return for_trainer(words, job.data.batch_size)
    return ""
