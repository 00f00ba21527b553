"""Lets only the run's first site push to a model hub, so that sites don't overwrite each other.

At the other sites, Atoll turns a push off if it can, and otherwise tells the user:

    the script pushes through                    at the other sites
    a Hugging Face Trainer's arguments           `disable_in_arguments` turns it off
    the method `push_to_hub` of a known class    `disable_method` turns it off
    its own option `--push_to_hub`               `remark_on_option` adds a remark
    any other commit to the hub                  `warn_of_push` logs a warning

These functions are independent of each other, and do nothing at the first site.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from typing import Any

from atoll.common.protocol import site
from atoll.learner.adapter import output_remarks
from atoll.learner.patching import wrap

FIRST_PUSHES = "only the run's first site pushes to the hub"
EACH_PUSHES = "the script may push to the hub at every site, and then the last push stays"

log = logging.getLogger("atoll.learner")


def _may_push() -> bool:
    """`atoll up` sets this environment variable at all sites but the first."""
    return site.KEEPS_OFF_HUB not in os.environ


def disable_in_arguments(args: Any) -> None:
    """Turn off `push_to_hub` in a `TrainingArguments`."""
    if not _may_push() and args.push_to_hub:
        args.push_to_hub = False
        output_remarks.add(FIRST_PUSHES)


def disable_method(owner: type) -> None:
    """Replace a class's `push_to_hub` with a warning."""
    if not _may_push():
        wrap(owner, "push_to_hub", lambda *_, **__: log.warning(FIRST_PUSHES))


def remark_on_option(command_words: Sequence[str]) -> None:
    """Add a remark if the script's command line asks it to push."""
    if not _may_push() and {"--push_to_hub", "--push-to-hub"} & {*command_words}:
        output_remarks.add(EACH_PUSHES)


def warn_of_push() -> None:
    """Warn that every site may push. Call this when the process is about to write to a hub."""
    if not _may_push():
        log.warning(EACH_PUSHES)
