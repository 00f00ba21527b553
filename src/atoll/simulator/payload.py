"""Stands in for the tensors of a simulated run. `training/tensors.py` has real ones."""

from __future__ import annotations

from atoll.core.effects import InstallOrder, Merge
from atoll.core.ids import PseudoGradient
from atoll.core.plans import Plan
from atoll.core.received import NOTHING, Received
from atoll.core.scaling import FINE_TUNE


class Payload:
    """No tensors: all steps train the same number of tokens, and digests are just names."""

    def __init__(self, tokens_per_step: int = 100):
        self.tokens_per_step = tokens_per_step
        self.outliers: tuple[str, ...] = ()
        """The learners whose work broke a rule in the last merge."""
        self.cosines: tuple[tuple[str, float], ...] = ()
        """How the work in the last merge agreed."""

    def plan(self, learner: str) -> Plan | None:
        """What the learner's config says, if it has one."""
        return None

    def training(self, learner: str) -> str:
        """What kind of training it does: a code from `core/scaling.py`."""
        return FINE_TUNE

    def start(self, learner: str) -> None:
        """A process of this learner starts, with new parameters."""

    def step(self, learner: str) -> int:
        """Do an optimizer step. Returns its number of tokens."""
        return self.tokens_per_step

    def metrics(self, learner: str) -> dict[str, float]:
        """What the loop reports about its last step, such as the loss."""
        return {}

    def received(self, learner: str) -> Received:
        """What the loop has seen its model receive."""
        return NOTHING

    def cut(self, learner: str, fragment: int, number: int) -> None:
        """Copy a fragment as it is now."""

    def upload(self, pseudo_gradient: PseudoGradient) -> bytes:
        """An encoded pseudo-gradient."""
        return b""

    def fetch(self, learner: str, fragment: int, version: int) -> None:
        """Give a learner a published version."""

    def install(self, learner: str, order: InstallOrder) -> None:
        """Install a version in the learner's model."""

    def forget(self, learner: str, fragment: int, number: int) -> None:
        """The copies for a pseudo-gradient are no longer needed."""

    def initial(self, learner: str, fragment: int) -> str:
        """Take version 0 of a fragment from this learner. Returns its digest."""
        return f"{fragment}:0"

    def merge(self, order: Merge, bodies: dict[str, bytes]) -> str:
        """Merge and publish. Returns the digest of the new version."""
        return f"{order.fragment}:{order.version}"
