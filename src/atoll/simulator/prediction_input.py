"""The input of `atoll plan`: the model's size, the sites, and the syncer's machine.

`setup_from` builds a `Setup` from the tables of a TOML file, or from the command's options. Each
field's name is a key of that file, and its annotation gives the limits that are checked on reading.
`predict.py` predicts how a run with this setup will go.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

from msgspec import Meta

from atoll.core.settings import SettingsError
from atoll.simulator import model_size
from atoll.syncer.settings_tables import from_table

TOKENS_PER_PARAM = 20
"""Sets the run's length if there is no budget. This is roughly the compute-optimal ratio."""

Amount = Annotated[float, Meta(ge=0, le=1e15)]
"""A price, a bandwidth, a time or a frequency. 0 means free, unlimited or never."""
Positive = Annotated[float, Meta(gt=0, le=1e15)]
Count = Annotated[int, Meta(ge=1)]


@dataclass(frozen=True, slots=True)
class PredictedSite:
    """A [[site]] table of the input file: a site's speed, its link and its prices."""

    name: str
    step_s: Positive
    """Seconds per optimizer step, with the config's whole batch."""
    step_tokens: Count = 1_000_000
    up_mbit_s: Amount = 1000.0
    down_mbit_s: Amount = 1000.0
    latency_ms: Amount = 40.0
    """The one-way latency to the syncer."""
    interruptions_per_hour: Amount = 0.0
    """How often the whole site is interrupted, for example because it uses spot instances."""
    return_s: Amount = 600.0
    """How long an interruption lasts."""
    price_per_hour: Amount = 0.0
    egress_per_gb: Amount = 0.0
    """The price per GB that the site sends."""
    gpus: Annotated[int, Meta(ge=0)] | Annotated[str, Meta(pattern=r"^(.*:)?\d+$")] = 8
    """GPUs per node: a number, or a string such as "A100:8". The model is sharded over them."""
    nodes: Count = 1
    load_s: Amount = 0.0
    """How long the site needs to load the model and the data."""
    pauses: tuple[tuple[Count, Amount], ...] = ()
    """For evaluating and saving: [100, 180] is a pause of 180 s after every 100 of its steps."""

    @property
    def num_processes(self) -> int:
        """The site's number of training processes: one per GPU, and at least one per node."""
        num_gpus = int(str(self.gpus).rpartition(":")[2])  # "A100:8" means 8
        return self.nodes * max(1, num_gpus)

    @property
    def tokens_s(self) -> float:
        """The site's throughput while it trains, in tokens per second."""
        return self.step_tokens / self.step_s


@dataclass(frozen=True, slots=True)
class SyncerPlace:
    """The [syncer] table of the input file: the syncer's machine, which needs no GPU."""

    up_mbit_s: Amount = 0.0
    down_mbit_s: Amount = 0.0
    cores: Count = 32
    memory_gb: Positive = 128.0
    disk_mb_s: Positive = 2000.0
    price_per_hour: Amount = 0.0
    egress_per_gb: Amount = 0.0


@dataclass(frozen=True, slots=True)
class Bucket:
    """An object store through which the sites and the syncer communicate, instead of directly.

    The default request prices are Amazon's; other providers charge the same or less.
    """

    egress_per_gb: Amount = 0.0
    """The price per GB downloaded from the bucket, by the learners or by the syncer."""
    per_million_writes: Amount = 5.0
    per_million_reads: Amount = 0.4
    latency_ms: Amount = 700.0
    """How long a message takes to reach the other side. Measured with 40 ms per request."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The run to predict. Without `tokens` or `steps`, it has 20 tokens per parameter."""

    params: Annotated[int, Meta(ge=0)]
    """In a file, the model's size. `setup_from` replaces it with the size of what is trained."""
    sites: tuple[PredictedSite, ...]
    syncer: SyncerPlace = field(default_factory=SyncerPlace)
    bucket: Bucket | None = None
    tokens: Annotated[int, Meta(ge=0)] = 0
    steps: Annotated[int, Meta(ge=0)] = 0
    """The steps of all sites together, like `budget_steps`, counted at the largest batch size."""
    accumulation: Count = 1
    """The config's gradient accumulation. The sites divide it: with 8, four sites do 2 each."""
    pretrained: bool = False
    """Whether all sites load the same pretrained model. Otherwise the model is new."""
    dtype: Literal["bf16", "fp32"] = "bf16"
    """The dtype of the model's weights."""
    model: str = ""
    """Instead of `params`: the model's name on the Hugging Face Hub, or its directory."""
    lora_rank: Annotated[int, Meta(ge=0)] = 0
    """The rank of the LoRA adapters on all linear layers; 0 if the whole model is trained."""

    def __post_init__(self) -> None:
        if not self.sites:
            raise SettingsError("there are no sites: add a [[site]] table for each")
        names = [site.name for site in self.sites]
        if len({*names}) < len(names):
            raise SettingsError(f"two sites have the same name ({', '.join(names)}): rename one")
        if self.tokens and self.steps:
            raise SettingsError("tokens and steps are both set: use only one of them")

    @property
    def all_tokens(self) -> int:
        """The run's length in tokens. It only applies if `steps` is 0."""
        return self.tokens or TOKENS_PER_PARAM * self.params


def setup_from(plain: Mapping[str, Any]) -> Setup:
    """Build a `Setup` from the parsed TOML tables. Raises SettingsError for unknown keys."""
    tables = {"sites" if key == "site" else key: value for key, value in plain.items()}
    if isinstance(tables.get("sites"), list):
        tables["sites"] = [_with_download_speed(site) for site in tables["sites"]]
    return _with_trained_params(from_table(Setup, {"params": 0, **tables}, strict=False))


def _with_trained_params(setup: Setup) -> Setup:
    """Set `params` to the number of parameters that are trained, and so are merged."""
    if bool(setup.params) == bool(setup.model):
        raise SettingsError("set either the model's size (params) or its name (model)")
    params, is_pretrained = setup.params, setup.pretrained or bool(setup.lora_rank)
    if setup.model:
        params = model_size.count_params(setup.model, setup.lora_rank)
        is_pretrained |= model_size.has_weights(setup.model)
    elif setup.lora_rank:
        params = model_size.estimate_lora_params(params, setup.lora_rank)
    return replace(setup, params=params, pretrained=is_pretrained)


def _with_download_speed(site: Any) -> Any:
    """Let a site's `down_mbit_s` default to its `up_mbit_s`."""
    if isinstance(site, Mapping) and "up_mbit_s" in site:
        return {"down_mbit_s": site["up_mbit_s"], **site}
    return site
