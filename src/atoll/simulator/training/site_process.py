"""A site's training process in `atoll.simulate`: its model, and its side of each merge.

The model is merged one *fragment* at a time. A fragment's values are one flat tensor: first the
parameters, and then the buffers. For each merge, a site does this:

    cut       computes its *pseudo-gradient*: its values minus the last version that it installed
    fetch     downloads the shared model's next version
    install   writes that version into its model, which has trained on in the meantime

The model stays on its device. The flat tensors are on the CPU, as in a real run.
"""

from __future__ import annotations

from torch import Tensor

from atoll.core.effects import InstallOrder
from atoll.core.messages import RunProgress
from atoll.simulator.training.task import Loop
from atoll.tensors.codecs import decode, encode
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.layout import Layout
from atoll.tensors.merge import MergeError
from atoll.tensors.settings import Codec


class SiteProcess:
    """Everything in the memory of the training process at site `name`. A kill loses all of it."""

    def __init__(self, name: str, loop: Loop, layout: Layout) -> None:
        self.loop = loop
        self.metrics: dict[str, float] = {}
        """What the last step has reported, such as the loss."""
        self.progress = 0.0
        """The site's estimate of the run's progress, from 0 to 1."""
        self.pseudo_gradients: dict[int, Tensor] = {}
        """The pseudo-gradients that the site still needs, by their serial number."""
        self._name = name
        self._layout = layout
        self._tensors = tensors_of(loop.model)
        """The model's parameters and buffers, by name."""
        self._run_length = 0
        """The run's length when `progress` was computed."""
        self._installed: dict[int, Tensor] = {}
        """For each fragment, the shared model's values in the version that was installed last."""
        self._fetched: dict[tuple[int, int], Tensor] = {}
        """Downloads that aren't installed yet, by fragment and version."""

    def update_progress(self, reported: RunProgress, step: int) -> None:
        """Estimate the run's progress at this site's `step`, like `Learner.progress`."""
        # Progress only goes back if the run's length has changed.
        minimum = self.progress if reported.budget == self._run_length else 0.0
        self.progress = max(minimum, reported.done_after(step))
        self._run_length = reported.budget

    def values(self, fragment: int) -> Tensor:
        """A fragment's flat values in this site's model."""
        return gather(self._layout, fragment, self._tensors).cpu()

    def cut(self, fragment: int, number: int, codec: Codec) -> None:
        """Compute pseudo-gradient `number`, with the rounding that `codec` causes."""
        change = self.values(fragment) - self._installed[fragment]
        num_params = self._num_params(fragment)  # buffers aren't compressed
        try:
            change[:num_params] = decode(codec, encode(codec, change[:num_params]), num_params)
        except ValueError as error:
            raise MergeError(f"the model at {self._name} has infinite or NaN values") from error
        self.pseudo_gradients[number] = change

    def make_buffers_absolute_(self, fragment: int, change: Tensor) -> None:
        """Prepare a pseudo-gradient for upload: buffers are sent as values, not as differences."""
        num_params = self._num_params(fragment)
        change[num_params:] += self._installed[fragment][num_params:]

    def fetch(self, fragment: int, version: int, values: Tensor) -> None:
        """Keep a downloaded version until it is installed."""
        self._fetched[fragment, version] = values

    def install(self, order: InstallOrder) -> None:
        """Write a downloaded version into the model.

        With the rule "set", it replaces the site's values. With "keep", the site's unmerged work is
        added to the parameters: its change since the last install, less what the version contains.
        """
        fragment = order.fragment
        published = self._fetched.pop((fragment, order.version))
        values = published.clone()
        if order.rule == "keep":
            unmerged = self.values(fragment) - self._installed[fragment]
            if order.scale:  # 0 if the version contains no pseudo-gradient of this site
                merged_work = self.pseudo_gradients[order.merged_number]
                unmerged -= order.scale * merged_work
            num_params = self._num_params(fragment)
            values[:num_params] += unmerged[:num_params]
        scatter_(self._layout, fragment, values, self._tensors)
        self._installed[fragment] = published

    def _num_params(self, fragment: int) -> int:
        """How many of a fragment's flat values are parameters. The rest are buffers."""
        return self._layout.fragments[fragment].first_buffer
