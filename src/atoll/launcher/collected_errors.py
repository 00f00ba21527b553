"""Collects the errors at several machines, so that `atoll up` can report them all at once.

Without this, a user with three misconfigured machines would have to run the command three times.
`preparation.py` and `site_routes.py` share one `CollectedErrors`. A *part* is the syncer or a site.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol, TypeVar

from atoll.launcher.engines.calls import PartError, SeveralErrors
from atoll.launcher.log_excerpts import crash_excerpt
from atoll.launcher.places import in_parallel

T = TypeVar("T")


class Announcer(Protocol):
    """Shows the message "`name` `what`" to the user, with `output` below it (`Launch.say`)."""

    def __call__(self, name: str, what: str, output: str = "") -> None: ...


class CollectedErrors:
    """Errors that `try_all` has caught. They stay until `raise_if_any` ends the command with them,
    or the caller has found a workaround and calls `clear`.
    """

    def __init__(self, say: Announcer) -> None:
        self._say = say
        self.errors: list[PartError] = []

    def try_all(self, function: Callable[[T], None], items: Collection[T]) -> list[T]:
        """Call `function` for all items in parallel, and keep each PartError that it raises.

        Returns the items for which it failed.
        """

        def attempt(item: T) -> PartError | None:
            try:
                function(item)
            except PartError as error:
                return error
            return None

        errors = in_parallel(attempt, items)
        self.errors += filter(None, errors)
        return [item for item, error in zip(items, errors, strict=True) if error]

    def clear(self) -> None:
        """Forget the errors so far."""
        self.errors.clear()

    def raise_if_any(self) -> None:
        """Raise the only error, or SeveralErrors if there are more."""
        if not self.errors:
            return
        if len(self.errors) == 1:
            raise self.errors[0]
        for error in self.errors:
            if "\n" in error.output.strip():  # `SeveralErrors` only shows the last line
                self._say(error.names, "has printed:", crash_excerpt(error.output, ""))
        raise SeveralErrors(self.errors)
