"""Watches which files a site writes, if it shares its working directory with other sites.

That is the case for sites that `atoll up` starts on the user's own machine. It serves two purposes:

* The user gets a warning if two sites write the same result, such as `model.pt`.
* A file such as `metrics.json` looks like a config. `atoll up` asks `was_written_by_site`, so that
  it doesn't mistake a site's write for an edit by the user (`launcher/experiment.py`).

Both use *claims* (`claims.py`): marker files in a shared directory, named after the watched path.
For the warning, the claim names the first writer. For `was_written_by_site`, its time is the last
write.
"""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from atoll.common.protocol import site
from atoll.learner.adapter.claims import SHARED_FILE, claim_path, first_to_claim

RESULTS = (".json", ".yaml", ".yml", ".csv", ".pt", ".pth", ".bin", ".ckpt", ".pkl")
"""The suffixes of files for which Atoll warns if two sites write the same one."""
WRITE_S = 5.0
"""A file that changes later than this after a command has opened it was edited by the user."""

log = logging.getLogger("atoll.learner")
_warned_about: list[Path] = []
"""The shared file that this process has warned about, if any. It only warns once."""


def note_written_files() -> None:
    """Install an audit hook that sees the files that this process opens for writing."""

    def note(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open":
            return
        file, _mode, flags = arguments
        if flags & (os.O_WRONLY | os.O_RDWR):
            name = str(file)
            if name.endswith((".json", ".yaml", ".yml")):
                with suppress(OSError):  # an error here would fail the script's own call
                    claim_path(Path(name), claims).touch()  # `was_written_by_site` reads this time
            if name.endswith(RESULTS):
                warn_if_shared(name)

    if site.CLAIMS in os.environ:
        claims = Path(os.environ[site.CLAIMS])
        sys.addaudithook(note)


def warn_if_shared(file: str | os.PathLike[str]) -> None:
    """Warn if another site has written the same file. Call this before writing a result."""
    if site.CLAIMS not in os.environ:
        return
    with suppress(OSError):  # an error here would fail the script's own call
        path = Path(file).resolve()
        # Caches and Atoll's own folders are shared on purpose. So only warn about a file in the
        # working directory or under a path from the command line, and not in a hidden folder.
        roots = [Path.cwd(), *(Path(word).resolve() for word in sys.argv if word.startswith("/"))]
        below = [path.relative_to(root) for root in roots if path.is_relative_to(root)]
        if not below or any(part.startswith(".") for part in below[0].parts):
            return
        claim = claim_path(path, Path(os.environ[site.CLAIMS])).with_suffix(".wrote")
        owner = first_to_claim(claim)
        if owner != os.environ[site.NAME] and not _warned_about:
            _warned_about.append(path)
            log.warning(SHARED_FILE, owner, file)


def was_written_by_site(path: Path, claims: Path) -> bool:
    """Whether a site, rather than the user, was the last to write this file."""
    with suppress(OSError):
        return path.stat().st_mtime < claim_path(path, claims).stat().st_mtime + WRITE_S
    return False
