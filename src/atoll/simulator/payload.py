"""The interface through which a simulated run trains and merges, and its default without tensors.

The simulated learners and the syncer call a `Payload` wherever a real run would touch the model or
the training loop. Tests use this base class, which does almost nothing. `training/tensors.py`
overrides it with real training.

For each merge of a fragment of the model, the methods are called in this order: `cut` and `upload`
for each learner, `merge` once, and then `fetch` and `install` for each learner. A *pseudo-gradient*
is the change that a learner's training has made to the fragment. `forget` releases it.
"""

from __future__ import annotations

from atoll.core.effects import InstallOrder, Merge
from atoll.core.ids import PseudoGradient
from atoll.core.plans import Plan
from atoll.core.received import NOTHING, Received
from atoll.core.scaling import FINE_TUNE


class Payload:
    """A run without tensors: all steps have the same number of tokens, and digests are labels.

    `learner` is always a learner's name, and `fragment` a fragment's number.
    """

    def __init__(self, tokens_per_step: int = 100):
        self.tokens_per_step = tokens_per_step
        self.outliers: tuple[str, ...] = ()
        """The learners whose pseudo-gradients failed a trust check in the last merge."""
        self.cosines: tuple[tuple[str, float], ...] = ()
        """How well each pseudo-gradient in the last merge agreed with the others, as a cosine."""

    def plan(self, learner: str) -> Plan | None:
        """The learner's job and assignment, or None if its loop doesn't describe a job."""
        return None

    def training(self, learner: str) -> str:
        """The learner's kind of training, as a code from `core/scaling.py`."""
        return FINE_TUNE

    def start(self, learner: str) -> None:
        """Called when a new process of this learner starts, with a fresh model."""

    def step(self, learner: str) -> int:
        """Do an optimizer step. Returns its number of tokens."""
        return self.tokens_per_step

    def metrics(self, learner: str) -> dict[str, float]:
        """What the loop reports about its last step, such as the loss."""
        return {}

    def received(self, learner: str) -> Received:
        """What the learner's loop has observed about the batches that its model received."""
        return NOTHING

    def cut(self, learner: str, fragment: int, number: int) -> None:
        """Compute pseudo-gradient `number` from the learner's current values of a fragment."""

    def upload(self, pseudo_gradient: PseudoGradient) -> bytes:
        """Return the encoded bytes of a pseudo-gradient that the learner is about to send."""
        return b""

    def fetch(self, learner: str, fragment: int, version: int) -> None:
        """Download a published version of a fragment to a learner, without installing it yet."""

    def install(self, learner: str, order: InstallOrder) -> None:
        """Install a downloaded version in the learner's model."""

    def forget(self, learner: str, fragment: int, number: int) -> None:
        """Free the learner's copy of pseudo-gradient `number`."""

    def initial(self, learner: str, fragment: int) -> str:
        """Take a fragment's initial weights (version 0) from this learner. Returns their digest."""
        return f"{fragment}:0"

    def merge(self, order: Merge, bodies: dict[str, bytes]) -> str:
        """Merge pseudo-gradients and publish the new version. Returns its digest."""
        return f"{order.fragment}:{order.version}"
