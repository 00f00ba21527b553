"""How version files are named. Readers find the files they need by name alone.

    f/03/00000017-0002-000031-5b1f….step     the change from version 16 of fragment 3 to 17
    f/03/00000016-0002-000028-90ac….all      all values of version 16

There can be several files for the same version. For example, a syncer may have died before it wrote
the log entry, and the next one may have merged that version again. Readers use the last file
written by the latest owner, and check the result against the digest in the name.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from atoll.wire.protocol import KEPT_INCREMENTS

VERSIONS = "f"
STEP, ALL = "step", "all"


class VersionName(NamedTuple):
    """The parts of a name. `digest` covers the complete version, even for a `.step` file."""

    fragment: int
    version: int
    epoch: int
    number: int
    digest: str
    form: str

    def __str__(self) -> str:
        which = f"{self.version:08d}-{self.epoch:04d}-{self.number:06d}"
        return f"{VERSIONS}/{self.fragment:02d}/{which}-{self.digest}.{self.form}"


def read_name(name: str) -> VersionName:
    """Parse a name."""
    _, fragment, file = name.split("/")
    which, _, form = file.partition(".")
    version, epoch, number, digest = which.split("-")
    return VersionName(int(fragment), int(version), int(epoch), int(number), digest, form)


def steps_to(version: int, digest: str, names: Iterable[str], base: int = -1) -> list[str] | None:
    """Which files to read, in order, to get from version `base` (-1: from scratch) to `version`.

    Returns None if some of them haven't been written yet, or were deleted.
    """
    steps: dict[int, VersionName] = {}
    whole: dict[int, VersionName] = {}
    for each in sorted(map(read_name, names)):
        if each.version < version or (each.version, each.digest) == (version, digest):
            (whole if each.form == ALL else steps)[each.version] = each
    starts = [base] if 0 <= version - base <= KEPT_INCREMENTS and base >= 0 else []
    for start in [*starts, *sorted(whole, reverse=True)]:
        files = [steps.get(at) for at in range(start + 1, version + 1)]
        if None not in files:
            return [str(each) for each in ([] if start == base else [whole[start]]) + files]
    return None
