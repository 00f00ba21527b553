"""Carries out the orders of a run with real tensors.

All sites take turns with a single model object. Before a step, its parameters are pointed at the
site's own values. That way there is only one copy of frozen weights, and four full fine-tunes of
distilgpt2 fit into 6 GB.
"""

from __future__ import annotations

import hashlib
import os
import random
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from atoll.core.effects import InstallOrder, Merge
from atoll.core.ids import Cut
from atoll.tensors.codecs import decode, encode
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.layout import Layout
from finetuning.orders import Order, site_name
from finetuning.runs import Look, Run
from finetuning.texts import KINDS, Texts
from in_memory import Displacement, FragmentState, mergers_of, receive_

WARMUP_SHARE = 0.05
CLIP_NORM = 1.0
WEIGHT_DECAY = 0.01
GLANCE_WINDOWS = 8
"""Windows of each kind of text, for an evaluation during the run."""
FINAL_WINDOWS = 32
"""The same for the last evaluation."""


@dataclass(slots=True)
class Site:
    """The parameters of one site, and the copies that its driver would keep."""

    values: dict[str, Tensor]
    optimizer: torch.optim.Optimizer
    steps: int = 0
    bases: dict[int, Tensor] = field(default_factory=dict)
    fetched: dict[tuple[int, int], Tensor] = field(default_factory=dict)
    cuts: dict[tuple[int, int], Tensor] = field(default_factory=dict)


class Training:
    """The tensors of one run. Each order is a method."""

    def __init__(self, run: Run, model: nn.Module, texts: Texts):
        self.run = run
        settings = run.syncer()
        self.model = model
        self.texts = texts
        self.uplink = settings.uplink
        self.parameters = tensors_of(model)
        self.layout = Layout.from_module(model, settings.protocol.P)
        self.mergers = mergers_of(self.layout.fragments, settings.merge)
        self.first = {name: each.detach().clone() for name, each in self.parameters.items()}
        self.data = DataOrder(run, texts)
        # Everything below changes, and is saved.
        self.position = 0
        self.sites: dict[str, Site] = {}
        self.states: dict[int, FragmentState] = {}
        self.uploads: dict[str, Tensor] = {}
        self.looks: list[Look] = []
        self.merges = 0
        self.cpu_s = {"train": 0.0, "merge": 0.0, "other": 0.0}

    def carry_out(self, order: Order) -> None:
        """Carry out an order, and add up its CPU time."""
        began_s = time.process_time()
        getattr(self, order.what)(*order.arguments)
        kind = {"step": "train", "merge": "merge"}.get(order.what, "other")
        self.cpu_s[kind] += time.process_time() - began_s
        self.position += 1

    # ------------------------------------------------------------ a site

    def start(self, name: str) -> None:
        """Start a site with the pretrained model."""
        values = {key: value.clone() for key, value in self.first.items()}
        self.sites[name] = Site(values, self._optimizer())

    def step(self, name: str) -> None:
        """Do a step on the site's next windows."""
        me = self.sites[name]
        self._use(me.values)
        torch.autograd.backward(self.loss_of(name, me.steps))
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), CLIP_NORM)
        for group in me.optimizer.param_groups:
            group["lr"] = self.run.learning_rate * self.rate_share(me.steps)
        me.optimizer.step()
        self.model.zero_grad(set_to_none=True)
        me.steps += 1

    def loss_of(self, name: str, step: int) -> Tensor:
        """The loss of a site's step."""
        ids = self.data.windows(name, step)
        loss: Tensor = self.model(input_ids=ids, labels=ids).loss
        return loss

    def rate_share(self, steps: int) -> float:
        """The learning rate after so many steps of a site, as a share of the highest one."""
        # The rate follows the site's own steps, as in a normal script. The fastest site may do a
        # few steps more than planned.
        progress = min(1.0, (steps + 0.5) / self.run.num_steps)
        falling = (1 - progress) / (1 - WARMUP_SHARE) if self.run.decay else 1.0
        return min(1.0, progress / WARMUP_SHARE, falling)

    def cut(self, name: str, fragment: int, number: int) -> None:
        """Copy the difference between the parameters and their base."""
        me = self.sites[name]
        me.cuts[fragment, number] = gather(self.layout, fragment, me.values) - me.bases[fragment]

    def upload(self, cut: Cut) -> None:
        """Encode a cut. The site keeps what the syncer will decode, for the install."""
        me, key = self.sites[cut.id.learner], (cut.fragment, cut.id.number)
        payload = encode(self.uplink, me.cuts[key])
        self.uploads[_name_of(cut)] = payload
        me.cuts[key] = decode(self.uplink, payload, me.cuts[key].numel())

    def fetch(self, name: str, fragment: int, version: int) -> None:
        """Give the site the published version."""
        assert self.states[fragment].version == version, "sites always fetch the newest version"
        self.sites[name].fetched[fragment, version] = self.states[fragment].published.values

    def install(self, name: str, order: InstallOrder) -> None:
        """Install a version in the parameters, by the receipt rule of the order."""
        me, fragment = self.sites[name], order.fragment
        published, accepted = me.fetched[fragment, order.version], None
        if order.scale:
            accepted = me.cuts[fragment, order.merged_cut] * order.scale
        theta = gather(self.layout, fragment, me.values)
        receive_(theta, order.rule, published, me.bases.get(fragment), accepted)
        scatter_(self.layout, fragment, theta, me.values)
        me.bases[fragment] = published
        for key in [k for k in me.fetched if k[0] == fragment and k[1] <= order.version]:
            del me.fetched[key]

    def forget(self, name: str, fragment: int, number: int) -> None:
        """The copy for a cut is no longer needed."""
        self.sites[name].cuts.pop((fragment, number), None)

    # ------------------------------------------------------------ the syncer

    def initial(self, name: str, fragment: int) -> None:
        """Version 0, from a site's parameters."""
        theta = gather(self.layout, fragment, self.sites[name].values)
        self.states[fragment] = self.mergers[fragment].initial(theta)

    def merge(self, order: Merge) -> None:
        """Merge the contributions, and publish the result."""
        parts = [
            Displacement(
                str(part.cut.id),
                self.uplink,
                self.uploads.pop(_name_of(part.cut)),
                part.weight,
                part.scale,
            )
            for part in order.contributions
        ]
        merger = self.mergers[order.fragment]
        self.states[order.fragment] = merger.merge(self.states[order.fragment], parts).state
        self.merges += 1

    # ------------------------------------------------------------ looks

    def look(self, steps: int, num_windows: int) -> None:
        """Evaluate the model that the run would have if it ended now."""
        self._use(self._result())
        by_kind = self.held_out(num_windows)
        loss = sum(by_kind.values()) / len(by_kind)
        self.looks.append(Look(steps / max(1, len(self.sites)), loss, by_kind))

    def held_out(self, num_windows: int) -> dict[str, float]:
        """The loss for each kind of text."""
        return {kind: self._held_out_loss(kind, num_windows) for kind in KINDS}

    @torch.no_grad()
    def _held_out_loss(self, kind: str, num_windows: int) -> float:
        """The loss on windows that are spread evenly over the text."""
        text = self.texts.held_out[kind]
        chosen = text[torch.arange(min(num_windows, len(text))) * len(text) // num_windows]
        losses = [
            float(self.model(input_ids=ids, labels=ids).loss) for ids in torch.split(chosen, 8)
        ]
        return sum(losses) / len(losses)

    def _result(self) -> Mapping[str, Tensor]:
        """The merged parameters, or those of the only site."""
        if not self.states:
            return self.sites[site_name(0)].values if self.sites else self.first
        values = {name: torch.empty_like(value) for name, value in self.first.items()}
        for fragment, state in self.states.items():
            scatter_(self.layout, fragment, state.published.values, values)
        return values

    # ------------------------------------------------------------ the shared model

    def _use(self, values: Mapping[str, Tensor]) -> None:
        for name, parameter in self.parameters.items():
            parameter.data = values[name]

    def _optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters.values(), weight_decay=WEIGHT_DECAY, fused=True)

    # ------------------------------------------------------------ saving

    def save(self, file: Path, orders: list[Order]) -> None:
        """Save everything that changes. The file only appears when it is complete."""
        sites = {
            name: {
                "values": me.values,
                "optimizer": me.optimizer.state_dict(),
                "steps": me.steps,
                "bases": me.bases,
                "fetched": me.fetched,
                "cuts": me.cuts,
            }
            for name, me in self.sites.items()
        }
        file.parent.mkdir(parents=True, exist_ok=True)
        fresh = file.with_suffix(".new")
        changing = {name: getattr(self, name) for name in _SAVED}
        torch.save({"orders": _digest(orders), "sites": sites, **changing}, fresh)
        os.replace(fresh, file)  # noqa: PTH105

    def load(self, file: Path, orders: list[Order]) -> bool:
        """Continue where `save` was called. Returns False if the orders are no longer the same, for
        example after a change of the protocol.
        """
        found: dict[str, Any] = torch.load(file, weights_only=False)
        if found.pop("orders") != _digest(orders):
            return False
        for name, saved in found.pop("sites").items():
            optimizer = self._optimizer()
            optimizer.load_state_dict(saved.pop("optimizer"))
            self.sites[name] = Site(optimizer=optimizer, **saved)
        for name, value in found.items():
            setattr(self, name, value)
        return True


def _digest(orders: list[Order]) -> str:
    return hashlib.sha256(repr(orders).encode()).hexdigest()


_SAVED = ("position", "mergers", "states", "uploads", "looks", "merges", "cpu_s")


def _name_of(cut: Cut) -> str:
    return f"{cut.id}/{cut.fragment}"


class DataOrder:
    """Chooses the windows for each step of a site.

    With every method, step k of all sites together has the same windows, and as many of each kind
    of text. They are assigned to sites at random, or each site gets its own kind (`unlike`).
    """

    def __init__(self, run: Run, texts: Texts):
        self.run = run
        self.texts = texts
        self.num_windows = run.num_sites * run.site_windows
        draws = torch.Generator().manual_seed(run.seed)
        self.places = {
            kind: torch.randperm(len(texts.train[kind]), generator=draws) for kind in KINDS
        }

    def windows(self, site: str, step: int) -> Tensor:
        """Token ids with the shape [windows, context]."""
        dealt = self._deal(step)
        if self.run.method != "together":
            number = self.run.site if self.run.method == "alone" else int(site.split("-")[1])
            first = number * self.run.site_windows
            dealt = dealt[first : first + self.run.site_windows]
        return torch.stack([self._window(kind, place) for kind, place in dealt])

    def _deal(self, step: int) -> list[tuple[str, int]]:
        """The windows of a step for all sites, one site after the other."""
        counted = range(step * self.num_windows, (step + 1) * self.num_windows)
        dealt = [(KINDS[number % len(KINDS)], number // len(KINDS)) for number in counted]
        if not self.run.unlike:
            random.Random(f"{self.run.seed}/{step}").shuffle(dealt)
        return dealt

    def _window(self, kind: str, place: int) -> Tensor:
        places = self.places[kind]
        return self.texts.train[kind][places[place % len(places)]]
