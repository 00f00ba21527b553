"""Works out all decisions of a run before anything is trained.

Atoll's real cores simulate the whole fine-tune in virtual time. Their decisions don't depend on the
values of tensors. So they can be recorded as a list of orders (do a step, cut a fragment, merge it,
install it), and carried out afterwards. A run that was killed continues at the order at which it
was saved.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from atoll.core import events as ev
from atoll.core.effects import InstallOrder, Merge
from atoll.core.ids import Cut
from atoll.core.reasons import ENDED
from atoll.core.settings import RunSettings
from atoll.simulator.network import Island, Link
from atoll.simulator.payload import Payload
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World
from atoll.syncer.settings import SyncerSettings

STEP_S = 1.0
STEP_JITTER = 0.05
DELAY_S = 0.05
MODEL_TRANSFER_S = 12.0
"""Sending the whole model in bf16 over a site's link takes as long as 12 steps."""


@dataclass(frozen=True, slots=True)
class Order:
    """A method of `Training`, and its arguments."""

    what: str
    arguments: tuple[Any, ...] = ()


class _Recorder(Payload):
    """Records everything that would be done with tensors."""

    def __init__(self, num_steps: int):
        super().__init__(tokens_per_step=1)
        self.steps_left = num_steps
        self.orders: list[Order] = []

    def _add(self, what: str, *arguments: Any) -> None:
        self.orders.append(Order(what, arguments))

    def start(self, learner: str) -> None:
        self._add("start", learner)

    def step(self, learner: str) -> int:
        """Train exactly the budget. Steps during the last merges don't train."""
        if self.steps_left:
            self.steps_left -= 1
            self._add("step", learner)
        return self.tokens_per_step

    def cut(self, learner: str, fragment: int, number: int) -> None:
        self._add("cut", learner, fragment, number)

    def upload(self, cut: Cut) -> bytes:
        self._add("upload", cut)
        return b""

    def fetch(self, learner: str, fragment: int, version: int) -> None:
        self._add("fetch", learner, fragment, version)

    def install(self, learner: str, order: InstallOrder) -> None:
        self._add("install", learner, order)

    def forget(self, learner: str, fragment: int, number: int) -> None:
        self._add("forget", learner, fragment, number)

    def initial(self, learner: str, fragment: int) -> str:
        self._add("initial", learner, fragment)
        return super().initial(learner, fragment)

    def merge(self, order: Merge, contributions: dict[str, bytes]) -> str:
        self._add("merge", order)
        return super().merge(order, contributions)


def orders_of_sites(
    settings: SyncerSettings,
    num_steps: int,
    numels: tuple[int, ...],
    seed: int,
    steps_s: Sequence[float] = (),
    model_transfer_s: float = MODEL_TRANSFER_S,
    sets_pace: bool = False,
) -> list[Order]:
    """The orders for M sites that train together, with `num_steps` steps each, or as many in total
    if their steps take differently long (`steps_s`). With `sets_pace`, rounds follow the links.
    """
    num_sites = settings.protocol.M
    steps_s = steps_s or (STEP_S,) * num_sites
    recorder = _Recorder(num_sites * num_steps)
    rate = 2 * sum(numels) / model_transfer_s
    link = Link(DELAY_S, up_bytes_s=rate, down_bytes_s=rate)
    islands = [
        Island(site_name(number), step_s, STEP_JITTER, link)
        for number, step_s in enumerate(steps_s)
    ]
    run = RunSettings(
        run="simulated",
        layout="layout",
        budget_tokens=10**15,  # never reached: StopAsked below ends the run at equal trained tokens
        initialise_s=1_000.0 + 10 * MODEL_TRANSFER_S,
        fragment_sizes=numels,
    )
    sizes = body_sizes(numels, settings.uplink, settings.merge.downlink_codec)
    if sets_pace:
        run = replace(run, up_bytes=sum(sizes.up), down_bytes=sum(sizes.down))
    conditions = Conditions(seed=seed, sizes=sizes, check=False)
    world = World(settings.protocol, run, islands, conditions, recorder)
    syncer = world.syncer
    limit_s = 1_000.0 + 10 * (num_steps * max(steps_s) + model_transfer_s)
    is_trained = world.run_until(
        lambda: syncer.core.state.trained >= num_sites * num_steps, limit_s
    )
    syncer.tell(ev.StopAsked("every site has trained its steps"))
    if not (is_trained and world.run_until(lambda: syncer.core.state.phase == ENDED, limit_s)):
        raise RuntimeError(f"the simulated run is stuck: {syncer.core.status()['waiting']}")
    return recorder.orders


def orders_of_one(num_steps: int) -> list[Order]:
    """The orders for a single site, without merges."""
    if not num_steps:
        return []
    name = site_name(0)
    return [Order("start", (name,)), *(Order("step", (name,)) for _ in range(num_steps))]


def site_name(number: int) -> str:
    """The name of a site in the results."""
    return f"site-{number}"


def with_looks(orders: list[Order], windows: Sequence[int]) -> list[Order]:
    """Add evaluations, evenly spread, with the last one at the end.

    `windows` has the number of held-out windows for each.
    """
    num_steps = sum(order.what == "step" for order in orders)
    found, steps, left = [], 0, list(windows)
    for order in orders:
        is_step = order.what == "step"
        if is_step and len(left) > 1 and steps >= num_steps * (1 - (len(left) - 1) / len(windows)):
            found.append(Order("look", (steps, left.pop(0))))
        steps += is_step
        found.append(order)
    return [*found, Order("look", (steps, left[-1]))]
