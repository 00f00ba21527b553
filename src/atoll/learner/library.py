"""Lets an adapter fail with a clear error if its training library has changed, instead of training
wrongly.

Reading an attribute that a library has renamed fails loudly. But assigning to it succeeds, and a
callback that has been renamed is simply never called. So adapters check such names before training,
with `Library.require`.
"""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass
from importlib import metadata

from atoll.common.protocol import site
from atoll.core.outcomes import Refused
from atoll.learner.errors import JoinError


@dataclass(frozen=True, slots=True)
class Library:
    """A training library that an adapter depends on. A version newer than `last_tried` is accepted,
    as long as it has what the adapter requires.
    """

    name: str
    """The name of the library's module, or of its installed package."""
    last_tried: str
    """The newest version with which the adapter was tested."""

    @property
    def version(self) -> str:
        """The version in use, or the words "of an unknown version"."""
        try:
            own = getattr(sys.modules.get(self.name), "__version__", None)
            return str(own or metadata.version(self.name))
        except metadata.PackageNotFoundError:
            return "of an unknown version"

    def is_at_least(self, *version: int) -> bool:
        """Return whether the library has this version or a newer one: `is_at_least(4, 56)`."""
        return tuple(map(int, re.findall(r"\d+", self.version))) >= version

    def require(self, owner: object, *names: str) -> None:
        """Raise JoinError unless an object, class or module has all these attributes.

        A name may have dots, as in `"state.max_steps"`. If an intermediate value is None, the
        rest of that name isn't checked.
        """
        for name in names:
            *way, last = name.split(".")
            found = owner
            for part in way:
                found = None if found is None else getattr(found, part, _MISSING)
            # Try `dir` first, because `hasattr` would run a property.
            if found is not None and last not in dir(found) and not hasattr(found, last):
                what = getattr(owner, "__name__", type(owner).__name__)
                raise self.changed(f"{what} has no {name}")

    def changed(self, how: str) -> JoinError:
        """Return the error to raise if the library doesn't behave as the adapter expects. `how`
        says what is different. This also tells `atoll run` not to restart the site.
        """
        text = (
            f"Atoll's adapter doesn't fit {self.name} {self.version}: {how}. The last version that "
            f"it was tried with is {self.last_tried}: install that one, or a newer adapter"
        )
        site.report(Refused(text))  # a restart won't help
        return JoinError(text)


_MISSING = object()
