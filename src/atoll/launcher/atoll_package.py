"""Packs this very Atoll, for machines that only have the trainer (`launcher/node/bring.py`)."""

from __future__ import annotations

import gzip
import hashlib
import re
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

import atoll
from atoll.launcher import scripts
from atoll.launcher.node.part import AtollCopy, python_command_of
from atoll.launcher.working_folder import pack_private


class Package(NamedTuple):
    """The package and its program `bin/atoll` as a .tgz file, and a digest of their contents."""

    packed: bytes
    digest: str


@cache
def own_package() -> Package:
    """The code that is running."""
    root = Path(atoll.__file__).parent
    paths = [path for path in root.rglob("*") if "__pycache__" not in path.parts and path.is_file()]
    files = {f"atoll/{path.relative_to(root)}": path.read_bytes() for path in sorted(paths)}
    whole = pack_private(files | {"bin/atoll": scripts.program("atoll.sh").encode()})
    return Package(gzip.compress(whole, 3), hashlib.sha256(whole).hexdigest()[:12])


def brought_for(trainer: str, needs_bucket: bool) -> AtollCopy:
    """What a part brings to a machine on which the command `trainer` runs, if any."""
    requirements = []
    for line in metadata.requires("atoll") or ():
        requirement, _, condition = line.partition(";")
        if not condition or (needs_bucket and re.search(r"\bbucket\b", condition)):
            requirements.append(requirement.strip())
    return AtollCopy(own_package().digest, tuple(requirements), python_command_of(trainer))
