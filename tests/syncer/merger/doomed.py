"""A syncer process whose last merger is killed in the middle of the third merge."""

from __future__ import annotations

import sys
from typing import cast

from atoll.syncer.merger.process import MergerProcess
from syncer.merger.counting import interrupt_merge
from syncer.serve import main

if __name__ == "__main__":
    interrupt_merge(3, lambda pool: cast(MergerProcess, pool.mergers[-1]).process.kill())
    sys.exit(main())
