"""The syncer's settings, their validation, and the defaults that depend on other settings.

Users write them in a run file, which `launcher/config/run_file.py` reads. The model's layout isn't
a setting, because the first learner sends it.

The letters are the Decoupled DiLoCo paper's: M learners, P fragments, and H training steps between
two merges of a fragment. Training goes on for tau steps while a fragment is being merged. A run
begins with merges every `first_H` steps.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, cast

import msgspec

from atoll.common.protocol import AccessError
from atoll.common.protocol.addresses import parse_address
from atoll.common.store.log.entries import checked_name
from atoll.common.store.log.retention import Retention
from atoll.core.scaling import FINE_TUNE, NEW_GAME, NOT_NEW, outer_momentum
from atoll.core.settings import (
    INTERNAL,
    JobSettings,
    ProtocolSettings,
    RunSettings,
    SettingsError,
    usual_H,
)
from atoll.syncer.settings_tables import AUTO, build_settings
from atoll.tensors import Layout
from atoll.tensors.settings import (
    CODECS,
    OUTER_FOR_RULE,
    RDA_RAMP_STEPS,
    Codec,
    MergeSettings,
    Merging,
    OuterSettings,
    Rule,
    Start,
)
from atoll.tensors.start import start_of
from atoll.tensors.tiles import TILE_NUMEL

PENDING_LAYOUT = "pending"
"""Used as the layout's fingerprint until the first learner has sent the layout."""

RECIPES: Mapping[str, Mapping[str, Any]] = {
    "default": {"uplink": "int4"},
    "paper": {
        "uplink": "bf16",
        "protocol": {"P": 24, "H": 24, "first_H": "H", "tau": 2}
        | {"receipt": "overwrite", "unmerged": "drop"},
        "merge": {"rule": "rda", "downlink_codec": "bf16"},
    },
}
"""Named sets of defaults. "paper" has every setting that the Decoupled DiLoCo paper states."""


@dataclass(frozen=True, slots=True)
class ServiceSettings:
    """The syncer's process: where it listens, and its limits."""

    host: str = "127.0.0.1"
    """Address to listen on. Anything but a loopback address needs TLS."""
    port: int = 0
    """Port to listen on; 0: any free port. `atoll up` and `atoll init` set it."""
    standby: str = ""
    """`host:port` of a second syncer, for the invite."""
    memory_bytes: int = field(default=0, metadata=INTERNAL)
    """Memory limit for uploads that aren't merged yet; 0: a third of the mergers' memory."""
    keep_snapshots: int = 10
    """How many snapshots to keep for `atoll rollback`, spread evenly over the budget. The oldest
    are deleted if they take more than a quarter of the free disk.
    """
    max_hours: float = 0.0
    """End the run this many hours after training began, downtime included; 0: no limit."""
    price_per_gb: float = 0.0
    """The price per GB that leaves the syncer's machine or the bucket. The dashboard shows the
    total.
    """
    price_per_hour: float = 0.0
    """The hourly price of the machines that are paid for all the time. `atoll up` sets it."""
    machine_prices: dict[str, float] = field(default_factory=dict)
    """Each site's share of `price_per_hour`, for the run's summary. `atoll up` sets it."""
    site_prices: dict[str, float] = field(default_factory=dict)
    """The hourly price of each site that only costs money while it is in the run. `atoll up` sets
    it."""
    max_cost: float = 0.0
    """End the run when its machines and its traffic have cost this much; 0: no limit."""
    ray: str = ""
    """The address of a Ray cluster, or `"auto"`, to merge on all its machines. The run has to be in
    a bucket or a shared folder."""
    hello_s: float = field(default=10.0, metadata=INTERNAL)
    """How long a new control connection may take to send its first message."""
    queue_bytes: int = field(default=8 << 20, metadata=INTERNAL)
    """A learner is disconnected if its unread messages exceed this many bytes."""
    upload_idle_s: float = field(default=60.0, metadata=INTERNAL)
    """An upload that makes no progress for this long is dropped."""
    snapshot_every_merges: int = field(default=200, metadata=INTERNAL)
    """Merges between snapshots. For a model with more than P fragments, it grows in proportion."""
    snapshot_every_s: float = field(default=600.0, metadata=INTERNAL)
    """Longest time between two snapshots, if there are merges."""

    def __post_init__(self) -> None:
        for name in ("max_hours", "price_per_gb", "price_per_hour", "max_cost"):
            if not 0 <= getattr(self, name) < float("inf"):
                raise SettingsError(f"{name} = {getattr(self, name)!r}: set it to 0 or more")
        for name in ("machine_prices", "site_prices"):
            if not all(0 <= price < float("inf") for price in getattr(self, name).values()):
                raise SettingsError(f"{name}: set each to 0 or more")
        if self.max_cost and not (self.price_per_gb or self.price_per_hour or self.site_prices):
            raise SettingsError("max_cost needs price_per_gb, or a price_per_hour for the sites")
        if not 0 <= self.port < 1 << 16:
            raise SettingsError(
                f"port = {self.port} must be between 0 and 65535; 0 picks a free one"
            )
        if self.keep_snapshots < 0:
            raise SettingsError(f"keep_snapshots = {self.keep_snapshots}: set it to 0 or more")
        if self.standby:
            try:
                parse_address(self.standby)
            except AccessError as error:
                raise SettingsError(f"standby: {error}") from error


@dataclass(frozen=True, slots=True)
class SyncerSettings:
    """All settings of a run."""

    run: RunSettings
    """The run's name (`run.run`), its length, and how it starts."""
    protocol: ProtocolSettings = field(default_factory=ProtocolSettings)
    """When to merge: M, P, H and the like."""
    merge: MergeSettings = field(default_factory=MergeSettings)
    """How to merge. The settings in `auto_keys` hold the defaults for a new model here; `merging`
    chooses their final values.
    """
    service: ServiceSettings = field(default_factory=ServiceSettings)
    job: JobSettings = field(default_factory=JobSettings)
    uplink: Codec = "bf16"
    """How sites encode what they send: `fp32`, `bf16`, `int8`, `int4` or `int2`. With `int4` in
    both directions, a run automatically switches to fewer bits where that helps.
    """
    seed: int = 0
    """The base for each site's own seed, and the seed for the order of a shared dataset."""
    auto_keys: tuple[str, ...] = ()
    """The names of the merge settings (`rule`, and the keys of [outer]) that Atoll chooses."""
    tile_numel: int = TILE_NUMEL
    """The maximum number of values in a tile. Not in a run file: tests lower it to get many
    tiles.
    """
    recipe: str = "default"
    """Where the other defaults come from: `default`, or `paper` for the paper's settings."""

    def __post_init__(self) -> None:
        try:
            checked_name(self.run.run)
        except ValueError as error:
            raise SettingsError(str(error)) from error
        if self.uplink not in CODECS:
            raise SettingsError(f"uplink = {self.uplink!r}: use one of {', '.join(CODECS)}")
        if not isinstance(self.seed, int):
            raise SettingsError(f"seed = {self.seed!r}: set it to a whole number")

    @property
    def name(self) -> str:
        """The run's name."""
        return self.run.run

    def with_table(self, table: str, **changes: Any) -> SyncerSettings:
        """A copy with new values in one table, such as "service"."""
        return replace(self, **{table: replace(getattr(self, table), **changes)})

    @property
    def retention(self) -> Retention:
        """The policy for which snapshots to keep."""
        return Retention(num_permanent=self.service.keep_snapshots, budget=self.run.budget)

    def numbers(self) -> dict[str, Any]:
        """The settings that can't change during a run, because its log depends on them. The log
        stores them, and a restarted syncer compares its own with them.
        """
        merge = msgspec.to_builtins(self.merge)
        for name in self.auto_keys:
            table = merge if name == "rule" else merge["outer"]
            table[name] = AUTO
        return {"merge": merge, "P": self.protocol.P}

    def merging(self, layout: Layout, varied: Collection[str], training: str = "") -> Merging:
        """Choose the merge rule and the outer optimizer, by whether the model is new or pretrained.

        A new model gets the `lifted` rule, and any other the `mean`. Values in the run file win.

        `varied` names the tensors whose initial values look trained (see `start_of`). `training` is
        the kind of training that the first trusted site reported. These kinds matter here:

            `NEW_GAME`    a new model with several optimizers: it gets the mean
            `FINE_TUNE`   the outer momentum depends on the number of learners
            `NOT_NEW`     (several kinds) the model is pretrained, however its weights look
        """
        training = self.run.training_before or training  # a continued run keeps its kind
        start, evidence = self._starting_model(layout, varied, training)
        is_new = start == "new"
        if "rule" not in self.auto_keys:
            why = "as set in the run file"
            if start in ("trained", "adapter"):
                why += '; the defaults for pretrained models need rule = "auto"'
            return Merging(self.merge, why, is_new)
        reason = {
            "new": "the model is new",
            "trained": "the model is already trained",
            "adapter": "an adapter is being trained",
            "unknown": "can't tell whether the model is new or pretrained; if it is new, "
            '[run] start = "new" suits it better',
        }[start]
        rule: Rule = "lifted" if is_new else "mean"
        # Lifting would change each network's update separately, and they would no longer match.
        if is_new and training == NEW_GAME:
            rule, reason = "mean", "the model is new, but has several optimizers, as a GAN does"
        # Keep the outer optimizer's values that the user has set. The rest follow from the rule.
        values = asdict(self.merge.outer)
        given = {name: value for name, value in values.items() if name not in self.auto_keys}
        if training == FINE_TUNE and not is_new:
            given.setdefault("momentum", outer_momentum(self.protocol.M))
        merge = _with_outer(replace(self.merge, rule=rule), given, self.protocol)
        return Merging(merge, f"{reason} ({evidence})", is_new)

    def _starting_model(
        self, layout: Layout, varied: Collection[str], training: str
    ) -> tuple[Start, str]:
        """What kind of model the run starts with, and the evidence as text.

        Weights that look untrained may mislead. Unless the run file says "new", what we know about
        their origin overrules them.
        """
        start, evidence = start_of(layout, varied, self.run.start)
        if start == "new" and self.run.start == "auto":
            if training in NOT_NEW:
                return "trained", "at the first site, it is mostly frozen or loaded by name"
            if self.run.done_before:  # the share of an earlier run that this one continues
                return "trained", "it is from an earlier run"
        return start, evidence

    def for_learners(self, epoch: int, layout: str) -> dict[str, Any]:
        """The response to `GET settings`. `epoch` counts the syncers that have served the run, and
        `layout` is the layout's fingerprint.
        """
        run = self.run
        return {
            "run": run.run,
            "epoch": epoch,
            "layout": layout,
            "protocol": msgspec.to_builtins(self.protocol),
            "uplink": self.uplink,
            "tile_numel": self.tile_numel,
            "seed": self.seed,
            "start": run.start,
            "done_before": run.done_before,
            "is_factor_fixed": run.rate_factor != AUTO,
            "divide_batch": run.divide_batch,
            "has_length": run.budget > 0,
            "job": msgspec.to_builtins(self.job),
            "dataset_items": run.shared_items,
            "has_own_data": run.has_own_data,
        }


def settings_from(plain: Mapping[str, Any]) -> SyncerSettings:
    """Build settings from top-level keys and the tables of a run file.

    This also chooses defaults that depend on other settings: how often to merge at the beginning,
    and the outer optimizer for the merge rule. The rule itself depends on the initial weights
    (`SyncerSettings.merging`).
    """
    recipe = plain.get("recipe", "default")
    if not isinstance(recipe, str) or recipe not in RECIPES:
        raise SettingsError(f"recipe = {recipe!r}: use {' or '.join(RECIPES)}")
    defaults = RECIPES[recipe]
    protocol = _protocol_from({**defaults.get("protocol", {}), **plain.get("protocol", {})})
    service = build_settings(ServiceSettings, plain.get("service", {}))
    run = {"layout": PENDING_LAYOUT, **plain.get("run", {})}
    merge = {"rule": AUTO, **defaults.get("merge", {}), **plain.get("merge", {})}
    outer = {name: value for name, value in plain.get("outer", {}).items() if value != AUTO}
    # Whatever the user left out or set to "auto" is chosen later, by `SyncerSettings.merging`.
    auto_keys = tuple(key.name for key in fields(OuterSettings) if key.name not in outer)
    if merge["rule"] == AUTO:
        del merge["rule"]
        auto_keys = ("rule", *auto_keys)
    has_own_outer_step = "rule" in merge or bool(outer)
    if has_own_outer_step and run.get("rate_factor", AUTO) == AUTO:
        # Don't scale the sites' learning rate: the automatic factor was measured with the default
        # merge rule and outer optimizer, and may not suit the user's.
        run["rate_factor"] = 1.0
    return SyncerSettings(
        run=build_settings(RunSettings, run),
        protocol=protocol,
        merge=_with_outer(build_settings(MergeSettings, merge), outer, protocol),
        service=service,
        job=build_settings(JobSettings, plain.get("job", {})),
        uplink=cast(Codec, plain.get("uplink", defaults["uplink"])),
        seed=plain.get("seed", 0),
        auto_keys=auto_keys,
        tile_numel=plain.get("tile_numel", TILE_NUMEL),
        recipe=recipe,
    )


def _with_outer(
    merge: MergeSettings, given: Mapping[str, Any], protocol: ProtocolSettings
) -> MergeSettings:
    """A copy of `merge` with the outer optimizer for its rule. `given` overrides its values."""
    usual = asdict(OUTER_FOR_RULE[merge.rule])
    if merge.rule == "rda":  # its ramp is defined in training steps, but counted in merges
        usual["ramp_merges"] = protocol.rounds_within(RDA_RAMP_STEPS)
    return replace(merge, outer=build_settings(OuterSettings, usual | dict(given)))


def _protocol_from(table: Mapping[str, Any]) -> ProtocolSettings:
    """Build the protocol settings, with defaults for `H` and `first_H` that depend on the rest."""
    protocol = ProtocolSettings(**table)
    if "H" not in table:
        protocol = replace(protocol, H=max(usual_H(protocol.M), protocol.P))
    return protocol if "first_H" in table else replace(protocol, first_H=protocol.shortest_H)
