"""Accounts for every token that a learner has trained since it joined, for one fragment.

The learner keeps one ledger for each fragment of the model, and uses it to decide which work
goes into the next pseudo-gradient. Each token is in one of four states:

    merged      its work is in a version of the shared model
    dropped     its work was discarded, for a reason such as "overwritten"
    in flight   it is in a pseudo-gradient that the syncer may still merge
    open        it was trained, but isn't in a pseudo-gradient yet

These must add up to the total number of tokens trained (`balance` checks this). Otherwise work has
been lost or counted twice. For example, with 100 tokens per step:

    pseudo-gradient 1 after step 5    0 to 500 in flight                      origin 0
    step 8                            0 to 500 in flight, 500 to 800 open     origin 0
    version 1 with it is installed    0 to 500 merged,    500 to 800 open     origin 500

**`origin`** is where the learner's own work begins, on top of the installed version. Every
pseudo-gradient starts there. So a later pseudo-gradient includes the earlier ones: 0 to 500 and 0
to 800 are 800 tokens in flight, not 1,300.

**An overwritten pseudo-gradient** is in flight, but its work has left the parameters. Say that
version 1 came without pseudo-gradient 1, and overwrote the parameters (`unmerged = "drop"`). The
learner drops the 300 open tokens, and the origin is 800. But the syncer still has pseudo-gradient
1, and may merge its 500 tokens into version 2.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.arithmetic import total
from atoll.core.ids import USUAL, Coding, PseudoGradient, PseudoGradientId


@dataclass(slots=True)
class FragmentLedger:
    """Token accounting for one fragment. All counts restart at 0 when the learner rejoins."""

    origin: int = 0
    """The token count at which the unmerged work in the parameters begins."""
    origin_step: int = 0
    """The step count at `origin`."""
    merged: int = 0
    """The number of merged tokens."""
    dropped: dict[str, int] = field(default_factory=dict)
    """The number of dropped tokens, by reason code."""
    outstanding: list[PseudoGradient] = field(default_factory=list)
    """The pseudo-gradients in flight, oldest first."""

    def add(
        self,
        id: PseudoGradientId,
        fragment: int,
        base: int,
        call: int,
        step: int,
        trained: int,
        sync_interval: int = 0,
        coding: Coding = USUAL,
    ) -> PseudoGradient:
        """Make a pseudo-gradient of all work since the origin, and record it as in flight.

        `step` and `trained` are the learner's current counts of steps and tokens. The other
        arguments only become fields of the result: `base` is the version from which it is the
        difference, `call` the round that asked for it, and `coding` how it is compressed.
        """
        assert trained >= self.origin, "a pseudo-gradient cannot end before its work begins"
        num_steps = step - self.origin_step
        pseudo_gradient = PseudoGradient(
            id,
            fragment,
            base,
            first_token=self.origin,
            end_token=trained,
            steps=num_steps,
            call=call,
            at_step=step,
            sync_interval=sync_interval,
            coding=coding,
        )
        self.outstanding.append(pseudo_gradient)
        return pseudo_gradient

    def find(self, number: int) -> PseudoGradient | None:
        """The pseudo-gradient with this number, if it is in flight."""
        return next((each for each in self.outstanding if each.id.number == number), None)

    def is_in_parameters(self, pseudo_gradient: PseudoGradient) -> bool:
        """Whether the work of this pseudo-gradient is still in the parameters."""
        return pseudo_gradient.first_token >= self.origin

    def merge(self, number: int) -> list[PseudoGradient]:
        """Record that a pseudo-gradient was merged. Returns all that were in flight, because none
        of them can be merged now: older pseudo-gradients are contained in the merged one and newer
        ones overlap it, so some work would count twice.
        """
        merged = self.find(number)
        assert merged is not None, "only an outstanding pseudo-gradient can be merged"
        settled = self.outstanding
        overwritten_tokens = self._overwritten_tokens()
        self.outstanding = []
        self.merged += merged.tokens
        # Overwritten work can't be sent again, so whatever this merge didn't take of it is lost.
        if self.is_in_parameters(merged):
            self._count_dropped("replaced", overwritten_tokens)
            self.origin = merged.end_token
            self.origin_step = merged.at_step
        else:
            self._count_dropped("replaced", overwritten_tokens - merged.tokens)
        return settled

    def withdraw(self, number: int, code: str) -> PseudoGradient | None:
        """Record that a pseudo-gradient will never be merged. Returns it, if it was in flight.

        Tokens that were only in this pseudo-gradient are open again if their work is still in the
        parameters. Otherwise they are dropped, with `code` as the reason.
        """
        pseudo_gradient = self.find(number)
        if pseudo_gradient is None:
            return None
        before = self._overwritten_tokens()
        self.outstanding.remove(pseudo_gradient)
        self._count_dropped(code, before - self._overwritten_tokens())
        return pseudo_gradient

    def overwrite(self, step: int, trained: int, code: str) -> None:
        """Record that an install has overwritten the learner's work. Open tokens are dropped, and
        pseudo-gradients in flight become overwritten. `code` is the reason for dropping.
        """
        open_tokens = self.open_tokens(trained)
        assert open_tokens >= 0
        self._count_dropped(code, open_tokens)
        self.origin, self.origin_step = trained, step

    @property
    def dropped_tokens(self) -> int:
        """Tokens dropped, whatever the reason."""
        return total(self.dropped.values())

    @property
    def in_flight(self) -> int:
        """Tokens in pseudo-gradients that the syncer may still merge, each counted once."""
        return self._overwritten_tokens() + self._first_open_token() - self.origin

    @property
    def outstanding_in_parameters(self) -> list[PseudoGradient]:
        """The pseudo-gradients in flight whose work is still in the parameters, oldest first."""
        return [each for each in self.outstanding if self.is_in_parameters(each)]

    @property
    def is_current_work_in_flight(self) -> bool:
        """Whether some of the work in the parameters is in flight."""
        return self._first_open_token() > self.origin

    @property
    def sent_step(self) -> int:
        """The step up to which all work is merged, dropped or in flight."""
        return max([self.origin_step, *(each.at_step for each in self.outstanding)])

    def open_tokens(self, trained: int) -> int:
        """Tokens that aren't in any pseudo-gradient yet."""
        return trained - self._first_open_token()

    def balance(self, trained: int) -> int:
        """Zero if every token is accounted for exactly once."""
        return (
            self.merged + self.dropped_tokens + self.in_flight + self.open_tokens(trained) - trained
        )

    def _first_open_token(self) -> int:
        """Where the open tokens begin. Those from `origin` up to here are in flight."""
        return max([self.origin, *(each.end_token for each in self.outstanding_in_parameters)])

    def _overwritten_tokens(self) -> int:
        """Tokens of all overwritten pseudo-gradients together, each counted once."""
        tokens = 0
        counted_to = 0  # their ranges can overlap, so count only what lies beyond this token
        for pseudo_gradient in self.outstanding:
            if not self.is_in_parameters(pseudo_gradient):
                start = max(counted_to, pseudo_gradient.first_token)
                tokens += max(0, pseudo_gradient.end_token - start)
                counted_to = max(counted_to, pseudo_gradient.end_token)
        return tokens

    def _count_dropped(self, code: str, tokens: int) -> None:
        assert tokens >= 0, "a negative number of tokens"
        if tokens:
            self.dropped[code] = self.dropped.get(code, 0) + tokens
