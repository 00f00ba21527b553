"""Keeps track of the operations that the driver (`driver.py`) has asked the training thread to do.

A *cut* copies a fragment of the model to make a pseudo-gradient, and an *install* writes a merged
version of a fragment into the model. The driver's state machine only names them by fragment or by
ID. This file finds the operations, which hold the tensors.
"""

from __future__ import annotations

from collections.abc import Sequence

from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.tasks import CutOperation, InstallOperation, Operation


class OpenOperations:
    """The operations that aren't done yet, and the finished cuts that are still needed."""

    def __init__(self, operations: Operations):
        self._operations = operations
        self._pending: dict[tuple[type, int], Operation] = {}
        """Operations that the loop hasn't done yet, by kind and fragment."""
        self.cuts: dict[int, CutOperation] = {}
        """The finished cuts that haven't been forgotten, by the number of their pseudo-gradient."""

    def order(self, operation: Operation) -> None:
        """Queue an operation for the training thread."""
        self._pending[type(operation), operation.fragment] = operation
        self._operations.order(operation)

    def withdraw(self, fragment: int) -> None:
        """Cancel a fragment's operations that aren't done yet."""
        for kind in (CutOperation, InstallOperation):
            operation = self._pending.pop((kind, fragment), None)
            if operation is not None:
                operation.withdrawn = True

    def forget_cut(self, number: int) -> None:
        """Free a pseudo-gradient, and stop its upload."""
        cut = self.cuts.pop(number, None)
        if cut is not None:
            cut.withdrawn = True

    def note_done(self, done: Sequence[Operation]) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Record what the training thread has done. Returns the fragments that were cut, and those
        that were installed. Cancelled operations don't count, even if they were carried out.
        """
        cuts, installs = [], []
        for operation in done:
            if operation.withdrawn:
                continue
            if isinstance(operation, InstallOperation):
                del self._pending[InstallOperation, operation.fragment]
                installs.append(operation.fragment)
            elif operation.id is not None:  # a cut without an ID only copied the initial weights
                del self._pending[CutOperation, operation.fragment]
                self.cuts[operation.id.number] = operation
                cuts.append(operation.fragment)
        return tuple(cuts), tuple(installs)
