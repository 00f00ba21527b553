"""Turns the sites and failures that `atoll.simulate` was given into a `World`.

The world has the simulated sites, their links and the syncer, on a virtual clock. It decides what
happens when, and calls `RunTensors` for the real training and merging.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from atoll.core.settings import SettingsError
from atoll.simulator.network import SiteSpec
from atoll.simulator.training.site import Failure, SimulatedSite
from atoll.simulator.training.tensors import RunTensors
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World
from atoll.syncer.settings import SyncerSettings
from atoll.tensors.sizes import coding_sizes, encoded_bytes

MERGE_S = 0.2
"""The simulated duration of a merge."""
FOREVER_S = 1e9
"""Stands in for an infinite duration where the clock needs a number."""
MISCOUNT_FACTOR = 50
"""The factor by which a miscounting site overstates its number of samples."""


def make_world(
    tensors: RunTensors, sites: Mapping[str, SimulatedSite], settings: SyncerSettings, seed: int
) -> World:
    """Build the simulated sites and the syncer, with the real sizes of their transfers."""
    specs = [
        SiteSpec(
            name,
            tensors.step_s(name, tensors.script.batch_size(site)),
            link=site.link,
            joins_at_s=site.joins_at_s,
            is_guest=site.is_guest,
        )
        for name, site in sites.items()
    ]
    numels = tuple(fragment.numel for fragment in tensors.shared.layout.fragments)
    # Every site has the first model already, so its upload and download use the cheapest codec.
    transfer_bytes = body_sizes(
        numels, settings.uplink, settings.merge.downlink_codec, initial="int4"
    )
    run_settings = replace(settings.run, fragment_sizes=numels)
    # A link without a limit has a bandwidth of 0.
    is_any_link_limited = any(spec.link.up_bytes_s or spec.link.down_bytes_s for spec in specs)
    if is_any_link_limited:
        # Given the bytes per round, the syncer adapts the length of the rounds to the links.
        run_settings = replace(
            run_settings, up_bytes=sum(transfer_bytes.up), down_bytes=sum(transfer_bytes.down)
        )
        # Given the sizes in other codecs, it may also switch to fewer bits, but only from int4.
        uses_int4 = settings.uplink == settings.merge.downlink_codec == "int4"
        codings = coding_sizes(lambda codec: encoded_bytes(codec, sum(numels)))
        run_settings = replace(run_settings, coding_sizes=codings if uses_int4 else {})
    conditions = Conditions(
        seed,
        merge_s=MERGE_S,
        sizes=transfer_bytes,
        check=False,
        is_new_model=tensors.shared.merging.is_new,
    )
    return World(settings.protocol, run_settings, specs, conditions, tensors)


def schedule_failures(
    world: World, sites: Mapping[str, SimulatedSite], syncer_failures: Sequence[Failure]
) -> float:
    """Put all failures on the clock. Returns the last time at which anything joins or recovers."""
    times_s = [site.joins_at_s for site in sites.values()]

    def schedule(failure: Failure, begin: Callable[[], None], end: Callable[[], None]) -> None:
        world.clock.at(failure.at_s, begin)
        if failure.for_s < math.inf:
            times_s.append(failure.at_s + failure.for_s)
            world.clock.at(times_s[-1], end)

    for name, site in sites.items():
        node = world.learners[name]
        for failure in site.failures:
            set_miscount = partial(setattr, node, "boast")  # the factor on its reported samples
            # For each kind of failure: how it begins, and how it ends.
            actions: dict[str, tuple[Callable[[], None], Callable[[], None]]] = {
                "killed": (partial(node.kill, keeps_disk=True), node.revive),
                "replaced": (node.kill, node.revive),
                "cut off": (node.cut_link, node.restore_link),
                "hung": (partial(node.stall, min(failure.for_s, FOREVER_S)), lambda: None),
                "miscounting": (partial(set_miscount, MISCOUNT_FACTOR), partial(set_miscount, 1)),
            }
            schedule(failure, *actions[failure.kind])
    for failure in syncer_failures:
        if failure.kind != "killed" or failure.for_s == math.inf:
            raise SettingsError('the syncer can only fail as in Failure("killed", at_s, for_s)')
        schedule(failure, world.syncer.kill, world.syncer.start)
    return max(times_s)
