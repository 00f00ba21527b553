"""How long `atoll down` waits for the last merges, in virtual time."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from atoll.core.reasons import ENDED
from atoll.core.states import FINISHING
from atoll.launcher import graceful_end


class LastRound:
    """A clock, and a watcher of a run whose last work takes 40 minutes."""

    def __init__(self, trouble: str) -> None:
        self.trouble, self.now_s = trouble, 0.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, for_s: float) -> None:
        self.now_s += for_s

    def poll(self) -> SimpleNamespace:
        status = {"phase": FINISHING if self.now_s < 2400 else ENDED, "trouble": self.trouble}
        return SimpleNamespace(status=status, answers=True, silent_s=0.0)


@pytest.mark.parametrize(
    ("trouble", "waits_s"),
    [("", 2400.0), ("the disk is full", graceful_end.END_S)],
    ids=["slow", "stuck"],
)
def test_down_waits_while_the_last_round_moves(
    monkeypatch: pytest.MonkeyPatch, trouble: str, waits_s: float
) -> None:
    last_round: Any = LastRound(trouble)
    monkeypatch.setattr(graceful_end, "time", last_round)
    has_ended = graceful_end._await_end(last_round, lambda _: False).status["phase"] == ENDED
    assert has_ended == (waits_s != graceful_end.END_S)
    assert last_round.now_s == pytest.approx(waits_s, abs=5)
