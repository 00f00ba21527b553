"""The commands that a process has sent through a store, and that the syncer hasn't answered yet.

A process writes files called *letters* to the store (`conversation.py`). Every letter repeats the
unanswered commands, so a lost letter or a new syncer needs no special handling.
"""

from __future__ import annotations

import itertools
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from atoll.common.links.bulk_connection import Request
from atoll.common.protocol.constants import is_order
from atoll.common.protocol.letters import MAX_OPEN, Answered, Asked


class PendingCommand(NamedTuple):
    """A command that has no answer yet, and the future that its caller is waiting for."""

    command: Asked
    answer: Future[Answered]


class PendingCommands:
    """The unanswered commands, oldest first. The caller must hold a lock for all methods."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._by_number: dict[int, PendingCommand] = {}

    def __len__(self) -> int:
        return len(self._by_number)

    def add(self, request: Request) -> PendingCommand:
        """Add a request as a new command."""
        command = Asked(next(self._numbers), request.method, request.path, bytes(request.body))
        pending = self._by_number[command.number] = PendingCommand(command, Future())
        return pending

    def give_up(self, pending: PendingCommand) -> None:
        """Stop repeating a command, because its caller no longer waits."""
        self._by_number.pop(pending.command.number, None)

    def for_next_letter(self) -> tuple[Asked, ...]:
        """The oldest commands, as many as a letter has room for. The others have to wait."""
        return tuple(pending.command for pending in self._by_number.values())[:MAX_OPEN]

    def resolve(self, answers: tuple[Answered, ...]) -> None:
        """Pass these answers to the waiting callers."""
        for answer in answers:
            with suppress(KeyError):  # its caller has given up
                self._by_number.pop(answer.number).answer.set_result(answer)

    def fail_all(self, error: Exception) -> None:
        """Raise this error in all waiting callers."""
        failed, self._by_number = self._by_number, {}
        for pending in failed.values():
            pending.answer.set_exception(error)

    def add_ticket_to_orders(self, ticket: str) -> bool:
        """Put a ticket into each *order* that lacks one. Returns whether there was such an order.

        An order is an operator's command, such as `stop`. The syncer only executes an order that
        quotes the random ticket from one of its replies, so that an old letter can't be replayed.
        An order never gets a second ticket: with the ticket of the next syncer, it could run twice.
        """
        has_changed = False
        for number, (command, answer) in self._by_number.items():
            if is_order(command.path) and not command.ticket:
                self._by_number[number] = PendingCommand(replace(command, ticket=ticket), answer)
                has_changed = True
        return has_changed
