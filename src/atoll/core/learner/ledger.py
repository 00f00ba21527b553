"""What became of every token of one learner's life, for one fragment.

    merged      its work is in a version
    dropped     for a reason, such as "overwritten"
    in flight   it is in a pseudo-gradient whose fate isn't known yet
    open        it was trained, but isn't in a pseudo-gradient yet

These must add up to the total number of tokens trained (`balance` checks this). Otherwise work has
been lost or counted twice. Here is the example from `fragments.py`, with
`receipt = "keep"`:

    pseudo-gradient 1 after step 5    0 to 500 in flight                      origin 0
    step 8                            0 to 500 in flight, 500 to 800 open     origin 0
    version 1 with it is installed    0 to 500 merged,    500 to 800 open     origin 500

**`origin`** is where the learner's own work begins, on top of the installed version. Every
pseudo-gradient starts there. So a later pseudo-gradient includes the earlier ones: 0 to 500 and 0
to 800 are 800 tokens in flight, not 1,300.

**A lone pseudo-gradient** is one whose work is no longer in the learner's parameters. Say that
version 1 came without pseudo-gradient 1, under `unmerged = "drop"`. The learner drops the 300
tokens after the cut, and the origin is 800. But the syncer still has pseudo-gradient 1, and may
merge its 500 tokens into version 2.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.arithmetic import total
from atoll.core.ids import USUAL, Coding, PseudoGradient, PseudoGradientId


@dataclass(slots=True)
class FragmentLedger:
    """Token accounting for one fragment in one life. All counts start at 0 with each life."""

    origin: int = 0
    origin_step: int = 0
    merged: int = 0
    dropped: dict[str, int] = field(default_factory=dict)
    outstanding: list[PseudoGradient] = field(default_factory=list)

    def cut(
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
        """Put all work since the origin into a pseudo-gradient, at this step and count of trained
        tokens.
        """
        assert trained >= self.origin, "a pseudo-gradient cannot end before its work begins"
        num_steps = step - self.origin_step
        pseudo_gradient = PseudoGradient(
            id, fragment, base, self.origin, trained, num_steps, call, step, sync_interval, coding
        )
        self.outstanding.append(pseudo_gradient)
        return pseudo_gradient

    def find(self, number: int) -> PseudoGradient | None:
        """The pseudo-gradient with this number, if its fate isn't known yet."""
        return next((each for each in self.outstanding if each.id.number == number), None)

    def holds(self, pseudo_gradient: PseudoGradient) -> bool:
        """Whether the work of this pseudo-gradient is still in the parameters."""
        return pseudo_gradient.first_token >= self.origin

    def merge(self, number: int) -> list[PseudoGradient]:
        """A pseudo-gradient was merged, so settle all outstanding ones. Older ones are
        contained in it, and newer ones overlap it, so merging them would count some work twice.
        """
        merged = self.find(number)
        assert merged is not None, "only an outstanding pseudo-gradient can be merged"
        settled, lone_tokens = self.outstanding, self._lone_tokens()
        self.outstanding = []
        self.merged += merged.tokens
        if self.holds(merged):
            self._drop("replaced", lone_tokens)
            self.origin = merged.end_token
            self.origin_step = merged.at_step
        else:
            self._drop("replaced", lone_tokens - merged.tokens)  # it was a lone one itself
        return settled

    def drop(self, number: int, code: str) -> PseudoGradient | None:
        """A pseudo-gradient will never be merged. Any of its work still in the parameters is open
        again.
        """
        pseudo_gradient = self.find(number)
        if pseudo_gradient is None:
            return None
        before = self._lone_tokens()
        self.outstanding.remove(pseudo_gradient)
        self._drop(code, before - self._lone_tokens())
        return pseudo_gradient

    def give_up(self, step: int, trained: int, code: str) -> None:
        """Drop all work beyond the base from the parameters. Work in flight stays in flight."""
        covered = self._covered_end()
        assert trained >= covered
        self._drop(code, trained - covered)
        self.origin, self.origin_step = trained, step

    @property
    def dropped_tokens(self) -> int:
        """Tokens dropped, whatever the reason."""
        return total(self.dropped.values())

    @property
    def in_flight(self) -> int:
        """Tokens in pseudo-gradients whose fate isn't known."""
        return self._lone_tokens() + self._covered_end() - self.origin

    @property
    def covered(self) -> bool:
        """Whether some of the work in the parameters is in flight."""
        return self._covered_end() > self.origin

    @property
    def sent_step(self) -> int:
        """The step up to which all work is settled or in flight."""
        return max([self.origin_step, *(each.at_step for each in self.outstanding)])

    def open(self, trained: int) -> int:
        """Tokens that aren't in any pseudo-gradient yet."""
        return trained - self._covered_end()

    def balance(self, trained: int) -> int:
        """Zero if every token is accounted for exactly once."""
        return self.merged + self.dropped_tokens + self.in_flight + self.open(trained) - trained

    def _covered_end(self) -> int:
        """The token count up to which the work in the parameters is in some pseudo-gradient."""
        return max(
            [self.origin, *(each.end_token for each in self.outstanding if self.holds(each))]
        )

    def _lone_tokens(self) -> int:
        """Tokens of all lone pseudo-gradients together, each counted once."""
        tokens, end = 0, 0
        for pseudo_gradient in self.outstanding:
            if not self.holds(pseudo_gradient):
                tokens += max(0, pseudo_gradient.end_token - max(end, pseudo_gradient.first_token))
                end = max(end, pseudo_gradient.end_token)
        return tokens

    def _drop(self, code: str, tokens: int) -> None:
        assert tokens >= 0, "a negative number of tokens"
        if tokens:
            self.dropped[code] = self.dropped.get(code, 0) + tokens
