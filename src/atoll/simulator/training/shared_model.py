"""The syncer's side of `atoll.simulate`: the shared model, and the uploads that wait for a merge.

The model is merged one *fragment* at a time. A fragment's values are one flat tensor on the CPU.
Its version 0 comes from a site (`initialize`). For each later version, the sites upload their
*pseudo-gradients*, the changes that their training has made (`receive`), and `merge` combines them.
`merger.py` has the arithmetic.
"""

from __future__ import annotations

from collections.abc import Collection

from torch import Tensor, nn

from atoll.core.effects import Merge
from atoll.core.ids import PseudoGradientId
from atoll.learner.optimizer_facts import kind_of_training
from atoll.learner.pretrained import was_loaded_by_name
from atoll.simulator.training.merger import (
    EncodedPseudoGradient,
    FragmentMerger,
    FragmentState,
    MergeResult,
)
from atoll.simulator.training.own_merger import MergeFunction, OuterFunction, OwnMerger
from atoll.simulator.training.task import Task, copy_of
from atoll.syncer.merge_choice import choose_merging
from atoll.syncer.settings import SyncerSettings
from atoll.tensors.codecs import encode
from atoll.tensors.describe import describe, tensors_of
from atoll.tensors.flat import scatter_
from atoll.tensors.layout import Layout
from atoll.tensors.published import Published
from atoll.tensors.settings import Start
from atoll.tensors.shards import num_values
from atoll.tensors.start import start_of, varied_among
from atoll.tensors.trust_records import WorkHistory


class SharedModel:
    """The newest version of each fragment, in a run that begins with the model `first`.

    `merge` and `outer` replace Atoll's merge rule and outer optimizer, as in `simulate`.
    """

    def __init__(
        self,
        task: Task,
        first: nn.Module,
        settings: SyncerSettings,
        merge: MergeFunction | None,
        outer: OuterFunction | None,
    ) -> None:
        self._first_model = first
        self._settings = settings
        self.layout = Layout.from_module(first, settings.protocol.P)
        """How the model is split into P fragments."""
        # As in a real run, the defaults depend on whether the model is new or already trained.
        trained_tensors = varied_among(tensors_of(first).items())  # those that look trained
        self.model_kind = self._classify_model(trained_tensors)
        # The kind of training also depends on the optimizers: a GAN, for example, has several.
        training_kind = kind_of_training(self.model_kind, task.optimizers_of(first), plan=None)
        self.merging = choose_merging(settings, self.layout, trained_tensors, training_kind)
        """The merge rule and the outer optimizer that Atoll has chosen."""
        self._mergers = self._make_mergers(merge, outer)
        self._states: dict[int, FragmentState] = {}
        """Each fragment's newest version (`published`), and what its merger needs for the next."""
        self._previous_values: dict[int, Tensor] = {}
        """Each fragment's values before its last merge."""
        self._uploads: dict[str, Tensor] = {}
        """The pseudo-gradients that wait to be merged, by their ID."""

    def _classify_model(self, trained_tensors: Collection[str]) -> Start:
        """Whether the first model is new, trained, or an adapter on frozen weights."""
        setting = self._settings.run.start  # "new", "pretrained", or "auto" to detect it
        num_frozen = num_values(describe(self._first_model).frozen)
        kind, _evidence = start_of(self.layout, trained_tensors, setting, num_frozen)
        if setting == "auto" and was_loaded_by_name(self._first_model):
            return "trained"  # its weights came from a hub, so it doesn't matter how they look
        return kind

    def _make_mergers(
        self, merge: MergeFunction | None, outer: OuterFunction | None
    ) -> list[FragmentMerger]:
        """Create a merger for each fragment."""
        history = WorkHistory()  # what the checks for bad uploads remember, across all fragments
        settings = self.merging.settings
        fragments = self.layout.fragments
        if merge or outer:  # `OwnMerger` runs the user's functions
            numbers = range(len(fragments))
            return [
                OwnMerger(self.layout, number, settings, history, merge, outer)
                for number in numbers
            ]
        return [
            FragmentMerger(fragment, settings, history, number)
            for number, fragment in enumerate(fragments)
        ]

    def model(self) -> nn.Module:
        """A copy of the shared model, as it is now."""
        model = copy_of(self._first_model)
        tensors = tensors_of(model)
        for fragment, state in self._states.items():
            scatter_(self.layout, fragment, state.published.values, tensors)
        return model

    @property
    def has_merged(self) -> bool:
        """Whether any fragment has been merged yet."""
        return any(state.version > 0 for state in self._states.values())

    def newest(self, fragment: int) -> Published:
        """The number and the values of a fragment's newest version."""
        return self._states[fragment].published

    def last_change(self, fragment: int) -> Tensor:
        """What the last merge added to a fragment's values; zeros before the first merge."""
        values = self.newest(fragment).values
        return values - self._previous_values.get(fragment, values)

    def initialize(self, fragment: int, values: Tensor) -> None:
        """Make these values version 0 of a fragment."""
        self._states[fragment] = self._mergers[fragment].initial(values)

    def receive(self, id: PseudoGradientId, values: Tensor) -> None:
        """Keep an uploaded pseudo-gradient until it is merged."""
        self._uploads[str(id)] = values

    def merge(self, order: Merge) -> MergeResult:
        """Compute a fragment's next version, as the syncer's core has ordered. Raises MergeError.

        `order.terms` lists the uploads to merge, with their weights. `order.coding` says how to
        compress the new version.
        """
        steps_per_round = self._settings.protocol.interval_steps(order.version - 1)
        # `leads`, how far each site is ahead in its data, is empty unless the data is non-IID.
        is_non_iid = bool(order.leads)
        pseudo_gradients = [
            EncodedPseudoGradient(
                name=str(term.pseudo_gradient.id),
                codec="fp32",  # the site has already applied the compression's rounding
                payload=encode("fp32", self._uploads.pop(str(term.pseudo_gradient.id))),
                weight=term.weight,
                scale=term.scale,
                rounds=term.pseudo_gradient.steps / steps_per_round,
                is_guest=term.is_guest,
                has_share=is_non_iid,
            )
            for term in order.terms
        ]
        state = self._states[order.fragment]
        merged = self._mergers[order.fragment].merge(state, pseudo_gradients, order.coding)
        self._previous_values[order.fragment] = state.published.values
        self._states[order.fragment] = merged.state
        return merged
