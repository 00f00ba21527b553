"""Chooses between torch's kernels (`kernels.py`) and the faster numba kernels (`fused.py`).

Callers use `FASTEST`, which counts the values that it processes. Both implementations give bitwise
identical results, so it can switch at any time, and never has to wait for the compiler:

1. With little work, it uses torch. The numba kernels would take a second and 100 MB to load.
2. With much work, it starts a child process that fills numba's cache, and still uses torch. On a
   machine's first run, the child compiles for some seconds.
3. Once the child is done, the next call imports the numba kernels. If the import or the child
   fails, it logs a warning and stays with torch.

A thread can't replace the child: numba compiles in Python, and would take the GIL from the training
thread. And a broken numba could crash the process.
"""

from __future__ import annotations

import importlib
import logging
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from typing import cast

from torch import Tensor

from atoll.tensors import kernels
from atoll.tensors.kernels import Kernels, Rates, Term
from atoll.tensors.tile_files import TileFile

BUSY_NUMEL, PERIOD_S = 1 << 28, 60.0
"""Switch to numba once this many values are processed within this time. They take torch about a
second.
"""
SMALLEST_STEP_NUMEL = 1 << 17
"""A call of `step_` counts as at least this many values, because of torch's overhead per call. The
`rda` rule makes one call for each tensor.
"""
PASSES_PER_ROUND = 4
"""A round passes every parameter through the kernels at least this often."""
COMPILE = [sys.executable, "-P", "-m", "atoll.tensors.precompile"]
TROUBLE = (
    "numba doesn't work here, so merging and coding take several times as long: %s. Repair it with "
    "pip install -U numba, or set NUMBA_CACHE_DIR to a folder that it can write to"
)

log = logging.getLogger("atoll.kernels")


class FastestKernels:
    """Implements `Kernels` with the fastest kernels that are ready. Any thread may use it."""

    def __init__(self) -> None:
        self.trouble = ""
        """Why the fused kernels can't be used; empty unless loading them has failed."""
        self._fused: Kernels | None = None
        """The numba kernels, once they are imported."""
        self._child: _Compiler | None = None
        """The process that compiles them, from its start until they are imported."""
        self._period_began_s = time.monotonic()
        self._numel = 0
        """How many values were processed in the current period (`PERIOD_S`)."""
        self._lock = threading.RLock()
        # Hold the lock while forking. A DataLoader worker that is forked in the middle of the
        # import could never import numba.
        lock = self._lock
        os.register_at_fork(
            before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release
        )

    def expect(self, num_parameters: int) -> None:
        """Count a first round in advance, so that a large model's kernels are ready for it."""
        self._kernels_for(PASSES_PER_ROUND * num_parameters)

    def settle(self) -> None:
        """If the fused kernels are being compiled, wait until they are in use. For benchmarks."""
        if self._child is not None:
            self._child.process.wait()
            self._kernels_for(0)

    def code_squares(self, file: TileFile) -> Tensor:
        """See `Kernels`."""
        return self._kernels_for(file.size).code_squares(file)

    def add_(self, out: Tensor, terms: Sequence[Term], start: int = 0) -> None:
        """See `Kernels`."""
        self._kernels_for(len(out) * len(terms)).add_(out, terms, start)

    def cut_(self, model: Tensor, published: Tensor, out: TileFile, start: int) -> None:
        """See `Kernels`."""
        self._kernels_for(len(model)).cut_(model, published, out, start)

    def install_(
        self, out: Tensor, base: Tensor, terms: Sequence[Term], start: int, published: Tensor | None
    ) -> None:
        """See `Kernels`."""
        self._kernels_for(len(out) * len(terms)).install_(out, base, terms, start, published)

    def step_(
        self, momentum: Tensor, terms: Sequence[Term], rates: Rates, out: TileFile, span: range
    ) -> None:
        """See `Kernels`."""
        numel = max(SMALLEST_STEP_NUMEL, len(span) * (1 + len(terms)))
        self._kernels_for(numel).step_(momentum, terms, rates, out, span)

    def _kernels_for(self, numel: int) -> Kernels:
        """Count a call with this many values, and return the kernels to use for it."""
        # If another thread holds the lock, it may be importing numba. Use torch instead of waiting.
        if self._fused is None and self._lock.acquire(blocking=False):
            try:
                self._advance(numel)
            except Exception as error:  # noqa: BLE001  # whatever numba raises only costs speed
                self.trouble = TROUBLE % error
                self._child = None
                log.warning(TROUBLE, error)
            finally:
                self._lock.release()
        return self._fused or cast(Kernels, kernels)

    def _advance(self, numel: int) -> None:
        """Start the compiler if there is enough work. Once it is done, import the kernels."""
        if self._fused is not None or self.trouble:
            return
        if self._child is None:
            if time.monotonic() > self._period_began_s + PERIOD_S:
                self._period_began_s = time.monotonic()
                self._numel = 0
            self._numel += numel
            if self._numel >= BUSY_NUMEL:
                self._child = _Compiler()
        elif self._child.has_succeeded():
            self._fused = cast(Kernels, importlib.import_module("atoll.tensors.fused"))
            self._child = None


class _Compiler:
    """The child process that compiles the kernels (`precompile.py`). It exits when its standard
    input is closed, so it never outlives its parent.
    """

    def __init__(self) -> None:
        self._output = tempfile.TemporaryFile()  # noqa: SIM115  # a pipe could fill up
        paths = [path for path in sys.path if path and isinstance(path, str)]
        self.process = subprocess.Popen(
            COMPILE,
            stdin=subprocess.PIPE,
            stdout=self._output,
            stderr=self._output,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(paths)},
            process_group=0,  # a scheduler's warning signal is for the trainer
        )

    def has_succeeded(self) -> bool:
        """Whether the child has finished compiling. Raises RuntimeError if it has failed."""
        if self.process.poll() is None:
            return False
        with self.process, self._output:
            self._output.seek(0)
            lines = self._output.read().decode(errors="replace").strip().splitlines()
        if self.process.returncode != 0:
            raise RuntimeError(lines[-1] if lines else f"exit code {self.process.returncode}")
        return True


FASTEST = FastestKernels()
"""The process-wide instance that all callers use."""
