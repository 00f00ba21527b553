"""A syncer process whose last merger is killed in the middle of the third merge."""

from __future__ import annotations

import sys

from merger.counting import interrupt_merge
from syncer.serve import main

if __name__ == "__main__":
    interrupt_merge(3, lambda pool: pool.mergers[-1].process.kill())
    sys.exit(main())
