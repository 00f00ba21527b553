"""Makes sure that a library which has changed gives an error, and never a wrong run.

Reading an attribute that a library has renamed fails loudly. But assigning to it succeeds, and a
callback that has been renamed is simply never called. So check such names before training.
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
    """A library that an adapter depends on. A newer version alone is no error."""

    name: str
    """That of its module, or of its package."""
    last_tried: str
    """The newest version with which the adapter was tested."""

    @property
    def version(self) -> str:
        """The version in use."""
        try:
            own = getattr(sys.modules.get(self.name), "__version__", None)
            return str(own or metadata.version(self.name))
        except metadata.PackageNotFoundError:
            return "of an unknown version"

    def is_at_least(self, *version: int) -> bool:
        """For example, `is_at_least(4, 56)`."""
        return tuple(map(int, re.findall(r"\d+", self.version))) >= version

    def require(self, owner: object, *names: str) -> None:
        """Raise JoinError unless an object, class or module has all these attributes.

        A name may have dots, as in `"state.max_steps"`. If a value on the way is None, the rest of
        that name isn't checked.
        """
        for name in names:
            *way, last = name.split(".")
            found = owner
            for part in way:
                found = None if found is None else getattr(found, part, _MISSING)
            # `dir` first, because a property may do work.
            if found is not None and last not in dir(found) and not hasattr(found, last):
                what = getattr(owner, "__name__", type(owner).__name__)
                raise self.changed(f"{what} has no {name}")

    def changed(self, how: str) -> JoinError:
        """The error to raise if the library doesn't behave as the adapter expects."""
        text = (
            f"Atoll's adapter doesn't fit {self.name} {self.version}: {how}. The last version that "
            f"it was tried with is {self.last_tried}: install that one, or a newer adapter"
        )
        site.report(Refused(text))  # a restart won't help
        return JoinError(text)


_MISSING = object()
