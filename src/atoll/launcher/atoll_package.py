"""Packs the running copy of Atoll, so that users don't have to install it on remote machines.

The SSH and Slurm engines upload this package along with the syncer or a site. On the remote
machine, `launcher/node/bring.py` then makes it usable from the trainer's Python. Every machine
therefore runs exactly the same Atoll code as the user's.
"""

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
from atoll.launcher.node.part import AtollCopy
from atoll.launcher.node.start_files import python_command_of
from atoll.launcher.private_tar import pack_private


class Package(NamedTuple):
    """Atoll's files and the script `bin/atoll`, ready for uploading."""

    packed: bytes
    """The contents of a .tgz file."""
    digest: str
    """A hash of the contents. It names the folder that the package is unpacked into."""


@cache
def own_package() -> Package:
    """Pack the Atoll installation that this process is running from."""
    root = Path(atoll.__file__).parent
    paths = [path for path in root.rglob("*") if "__pycache__" not in path.parts and path.is_file()]
    files = {f"atoll/{path.relative_to(root)}": path.read_bytes() for path in sorted(paths)}
    files["bin/atoll"] = scripts.program("atoll.sh").encode()
    tar = pack_private(files)
    # Hash the uncompressed archive, because gzip's output includes the current time.
    digest = hashlib.sha256(tar).hexdigest()[:12]
    return Package(packed=gzip.compress(tar, compresslevel=3), digest=digest)


def atoll_copy_for(trainer: str, needs_bucket: bool) -> AtollCopy:
    """Describe the copy of Atoll for a remote machine: its digest, dependencies and Python.

    `trainer` is the user's training command on that machine, or empty if there is none. With
    `needs_bucket`, the dependencies include those of the `bucket` extra.
    """
    requirements = []
    for line in metadata.requires("atoll") or ():
        # A line looks like `rich>=13.8`, or like `NAME; extra == "bucket"` for an optional one.
        requirement, _, condition = line.partition(";")
        if not condition or (needs_bucket and re.search(r"\bbucket\b", condition)):
            requirements.append(requirement.strip())
    return AtollCopy(
        digest=own_package().digest,
        requirements=tuple(requirements),
        trainer=python_command_of(trainer),
    )
