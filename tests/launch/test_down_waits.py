"""How long `atoll down` waits for the last round, in virtual time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from atoll.core.reasons import ENDED
from atoll.core.syncer.state import FINISHING
from atoll.launch import down


class LastRound:
    """A clock, and a watcher of a run that merges its last eight fragments one by one."""

    def __init__(self, fragment_s: float) -> None:
        self.fragment_s, self.now_s = fragment_s, 0.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, for_s: float) -> None:
        self.now_s += for_s

    def poll(self) -> SimpleNamespace:
        merged = self.now_s // self.fragment_s
        status = {"phase": FINISHING if merged < 8 else ENDED, "merged": merged}
        return SimpleNamespace(status=status, answers=True, silent_s=0.0)


@pytest.mark.parametrize(
    ("fragment_s", "waits_s"), [(300.0, 2400.0), (3600.0, down.END_S)], ids=["slow", "stuck"]
)
def test_down_waits_while_the_last_round_moves(
    monkeypatch: pytest.MonkeyPatch, fragment_s: float, waits_s: float
) -> None:
    last_round = LastRound(fragment_s)
    monkeypatch.setattr(down, "time", last_round)
    has_ended = down._await_end(last_round, lambda _: False).status["phase"] == ENDED
    assert has_ended == (waits_s != down.END_S)
    assert last_round.now_s == pytest.approx(waits_s, abs=5)
