"""Records which site was the first to use a path, for sites that share a working directory.

Those are the sites that `atoll up` starts on the user's own machine (`here`). A *claim* is a file
in the directory that the variable `site.CLAIMS` names. Its name is a hash of the claimed path.
Claims outlive the process, so a restarted site still owns its paths.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from atoll.common.protocol import site

SHARED_FILE = (
    "%s also writes %s, so the two may overwrite each other's results. Give each site its own "
    "output folder, with {site} in the command"
)


def claim_path(path: Path, claims: Path) -> Path:
    """The file in `claims` that records the claim on `path`."""
    return claims / hashlib.sha256(os.fsencode(path.resolve())).hexdigest()


def first_to_claim(claim: Path) -> str:
    """Create `claim` for this site, unless it exists. Returns the name of the site that owns it."""
    with suppress(FileExistsError):
        claim.symlink_to(os.environ[site.NAME])  # atomic, unlike creating and writing a file
    return str(claim.readlink())
