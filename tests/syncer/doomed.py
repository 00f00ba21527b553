"""A syncer process that kills itself with SIGKILL while it writes a certain merge to its log.

python doomed.py ROOT SETTINGS SECRET_FILE (torn|before|after) N [further arguments of the syncer]
"""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path
from unittest.mock import patch

from atoll.common.store import folder
from atoll.common.store.disk import Disk
from syncer.serve import main


class KillingDisk(Disk):
    """Kills the process at an entry: half written, before it gets its name, or after that."""

    def __init__(self) -> None:
        self.when, self.left = sys.argv[4], int(sys.argv[5])

    def link(self, source: Path, target: Path) -> None:
        self.left -= target.parent.name == "log" and has_merge(source)
        if self.left == 0 and self.when == "torn":
            os.truncate(source, source.stat().st_size // 2)
        if self.left == 0 and self.when != "after":
            os.kill(os.getpid(), signal.SIGKILL)
        super().link(source, target)
        if self.left == 0:
            os.kill(os.getpid(), signal.SIGKILL)


def has_merge(entry: Path) -> bool:
    facts = json.loads(entry.read_bytes().split(b"\n")[1])["facts"]
    return any(fact["type"] == "merge" and fact["merge"]["version"] > 0 for fact in facts)


if __name__ == "__main__":
    patch.object(folder, "Disk", KillingDisk).start()
    paths = ["--root", sys.argv[1], "--settings", sys.argv[2], "--secret-file", sys.argv[3]]
    sys.exit(main([*paths, *sys.argv[6:]]))
