"""Advises a user whose command would divide its work better with a placeholder, or whose script
needs `atoll.share`.

A *placeholder*, such as `{batch:8}` in place of the number 8, lets the launcher divide that number
among the sites (`core/placeholders.py`). The launcher passes the command in the environment.
"""

from __future__ import annotations

import json
import os

from atoll.common.protocol import site
from atoll.core.job import PLACEHOLDER_RULES, Assignment, Job
from atoll.core.placeholder_advice import for_loop, for_trainer
from atoll.core.placeholders import division_of

SHARE_ANYWHERE = (
    "In the script, import atoll, and take the batches from `atoll.share(batches)`, where "
    "`batches` is an iterator over them"
)


def command_words() -> list[str]:
    """The site's command, with its placeholders filled in; empty without `atoll run`."""
    words: list[str] = json.loads(os.environ.get(site.COMMAND, "[]"))
    return words


def advice_for(job: Job, assignment: Assignment, num_sites: int, share_advice: str) -> str:
    """What would divide this job's work, or divide it better; "" if nothing would.

    `share_advice` says where the script could call `atoll.share`, if that is known.
    """
    words = command_words()
    if not words:
        return ""
    if job.ends_itself:  # a script's own loop
        return _advice_for_loop(job, assignment, for_loop(words, max(2, num_sites)), share_advice)
    # A trainer: suggest dividing its batch size, if that divides the work further than dividing its
    # accumulation has. With two sites, whole batches do nearly as well.
    may_gain = assignment.batch in ("divided", "no_divisor") and num_sites > 2
    has_placeholders = site.MARKS in os.environ
    if not may_gain or not job.data.num_rows or has_placeholders:
        return ""
    if division_of(job.data.batch_size, num_sites) > assignment.division:
        return for_trainer(words, job.data.batch_size)
    return ""


def _advice_for_loop(job: Job, assignment: Assignment, placeholders: str, share: str) -> str:
    """A loop needs different batches at each site, and has to get shorter at each."""
    data = job.data
    if assignment.batch in ("sliced", "own_length", *PLACEHOLDER_RULES):
        # It is short enough, so this is only shown if the sites turn out to have the same batches.
        return (share or SHARE_ANYWHERE) if data.order == "unknown" else ""
    # A loop without an iterator probably draws its samples at random.
    if data.order in ("indexed", "shared") or (data.order == "unknown" and not share):
        return placeholders
    if not job.counts_steps:  # `share` makes its epochs shorter
        return share or SHARE_ANYWHERE
    # The sites take turns at a DataLoader's stream without `share`.
    return placeholders if data.is_loop_stream else f"{share}. {placeholders}"
