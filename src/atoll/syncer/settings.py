"""The syncer's settings, their validation, and the defaults that depend on other settings.

Users write them in a run file, which `launcher/config/run_file.py` reads. The model's layout isn't
a setting, because the first learner sends it.

The letters are the Decoupled DiLoCo paper's: M learners, P fragments, and H training steps between
two merges of a fragment. Training goes on for tau steps while a fragment is being merged. A run
begins with merges every `first_H` steps.

A merge combines the sites' updates by a *rule*, such as the paper's radial-directional averaging
("rda"). The *outer optimizer* applies the result to the model. A run file has a table for each,
[merge] and [outer]. Here, the second is nested in the first, as `merge.outer`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, cast

import msgspec

from atoll.common.store.log.entries import checked_name
from atoll.common.store.log.retention import Retention
from atoll.core.job_settings import JobSettings
from atoll.core.settings import ProtocolSettings, RunSettings, SettingsError, usual_H
from atoll.syncer.service_settings import ServiceSettings
from atoll.syncer.settings_tables import AUTO, build_settings
from atoll.tensors.settings import (
    CODECS,
    OUTER_FOR_RULE,
    RDA_RAMP_STEPS,
    Codec,
    MergeSettings,
    OuterSettings,
)
from atoll.tensors.tiles import TILE_NUMEL

PENDING_LAYOUT = "pending"
"""Used as the layout's fingerprint until the first learner has sent the layout."""

RECIPES: Mapping[str, Mapping[str, Any]] = {
    "default": {"uplink": "int4"},
    "paper": {
        "uplink": "bf16",
        "protocol": {
            "P": 24,
            "H": 24,
            "first_H": "H",  # the same interval from the start
            "tau": 2,
            "receipt": "overwrite",  # a merged version replaces what was trained since the upload
            "unmerged": "drop",  # work that misses a merge isn't carried into the next one
        },
        "merge": {"rule": "rda", "downlink_codec": "bf16"},
    },
}
"""Named sets of defaults. "paper" has every setting that the Decoupled DiLoCo paper states."""


@dataclass(frozen=True, slots=True)
class SyncerSettings:
    """All settings of a run."""

    run: RunSettings
    """The run's name (`run.run`), its length, and how it starts."""
    protocol: ProtocolSettings = field(default_factory=ProtocolSettings)
    """When to merge: M, P, H and the like."""
    merge: MergeSettings = field(default_factory=MergeSettings)
    """How to merge. The values of the settings named in `auto_keys` are provisional: they suit a
    new model. `choose_merging` (`merge_choice.py`) sets them once the initial weights are known.
    """
    service: ServiceSettings = field(default_factory=ServiceSettings)
    """How the server operates, such as its port and how many snapshots it keeps."""
    job: JobSettings = field(default_factory=JobSettings)
    """The user's corrections to what Atoll guesses about the training."""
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

    def fixed_values(self) -> dict[str, Any]:
        """The settings that can't change during a run, because its log depends on them. The log
        stores them, and a restarted syncer compares its own with them.
        """
        merge = msgspec.to_builtins(self.merge)
        for name in self.auto_keys:  # store "auto" instead of the provisional value
            table = merge if name == "rule" else merge["outer"]
            table[name] = AUTO
        return {"merge": merge, "P": self.protocol.P}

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
            "checks_resources": not run.skip_resource_check,
        }


def settings_from(plain: Mapping[str, Any]) -> SyncerSettings:
    """Build settings from top-level keys and the tables of a run file.

    This also chooses defaults that depend on other settings: how often to merge at the beginning,
    and the outer optimizer for the merge rule. The rule itself depends on the initial weights
    (`choose_merging`).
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
    # Whatever the user left out or set to "auto" is chosen later, by `choose_merging`.
    auto_keys = tuple(key.name for key in fields(OuterSettings) if key.name not in outer)
    is_rule_given = merge["rule"] != AUTO
    if not is_rule_given:
        del merge["rule"]  # until then, `MergeSettings` has its default rule
        auto_keys = ("rule", *auto_keys)
    if (is_rule_given or outer) and run.get("rate_factor", AUTO) == AUTO:
        # Don't scale the sites' learning rate: the automatic factor was measured with the default
        # merge rule and outer optimizer, and may not suit the user's.
        run["rate_factor"] = 1.0
    return SyncerSettings(
        run=build_settings(RunSettings, run),
        protocol=protocol,
        merge=with_outer_optimizer(build_settings(MergeSettings, merge), outer, protocol),
        service=service,
        job=build_settings(JobSettings, plain.get("job", {})),
        uplink=cast(Codec, plain.get("uplink", defaults["uplink"])),
        seed=plain.get("seed", 0),
        auto_keys=auto_keys,
        tile_numel=plain.get("tile_numel", TILE_NUMEL),
        recipe=recipe,
    )


def with_outer_optimizer(
    merge: MergeSettings, given: Mapping[str, Any], protocol: ProtocolSettings
) -> MergeSettings:
    """A copy of `merge` with the outer optimizer for its rule. `given` overrides its values."""
    usual = asdict(OUTER_FOR_RULE[merge.rule])
    if merge.rule == "rda":
        # Its outer optimizer ramps up over a number of training steps. Convert those to merges.
        usual["ramp_merges"] = protocol.rounds_within(RDA_RAMP_STEPS)
    return replace(merge, outer=build_settings(OuterSettings, usual | dict(given)))


def _protocol_from(table: Mapping[str, Any]) -> ProtocolSettings:
    """Build the protocol settings, with defaults for `H` and `first_H` that depend on the rest."""
    protocol = ProtocolSettings(**table)
    if "H" not in table:
        protocol = replace(protocol, H=max(usual_H(protocol.M), protocol.P))
    return protocol if "first_H" in table else replace(protocol, first_H=protocol.shortest_H)
