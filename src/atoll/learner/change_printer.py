"""Tells the user how Atoll changes a site's training, such as its batch size and learning rate."""

from __future__ import annotations

import sys

from atoll.core.messages import RunProgress
from atoll.core.received import Received
from atoll.core.workload.changes import HEADING, SiteChanges, lines_of
from atoll.learner.membership import Membership


class ChangePrinter:
    """Prints each line when it is new. This uses stderr, because trainers often hide the log."""

    def __init__(self, membership: Membership):
        self._membership = membership
        self._last_lines: list[str] = []

    def print_new(self, run: RunProgress, received: Received) -> None:
        """Print what is new since the last call. `received` describes the model's inputs."""
        membership = self._membership
        num_sites = membership.terms.protocol.M
        lines = lines_of({membership.name: SiteChanges(membership.plan, run, num_sites, received)})
        new = [f"atoll:   {line}" for line in lines if line not in self._last_lines]
        self._last_lines = lines
        if new:
            print(f"atoll: {HEADING}:", *new, sep="\n", file=sys.stderr, flush=True)
