"""`RunTerms`: the run's settings, as the syncer sends them to a learner (`first_contact.py`).

Unknown settings are ignored, because a release that adds an essential setting also changes the
protocol's version, `PROTOCOL`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, Any

import msgspec

from atoll.common.links import LinkError
from atoll.common.protocol.syncer_needs import SyncerNeeds
from atoll.core.job import RunRules
from atoll.core.job_settings import JobSettings
from atoll.core.settings import ProtocolSettings, SettingsError, StartSetting
from atoll.tensors.settings import Codec
from atoll.tensors.tiles import TILE_NUMEL

Count = Annotated[int, msgspec.Meta(ge=0)]


@dataclass(frozen=True, slots=True)
class RunTerms:
    """The run's settings, and what the syncer says about itself."""

    protocol: ProtocolSettings
    """The settings of the method, such as the numbers of expected sites and of fragments."""
    uplink: Codec = "bf16"
    """How uploaded changes are encoded. Downloaded files name their own codec."""
    tile_numel: int = TILE_NUMEL
    """The most values in one of the files in which a fragment is transferred."""
    seed: Count = 0
    """The run's seed, from which the learners derive their own."""
    dataset_items: Count = 0
    """How many samples or streams the run file says that the sites share; 0 if it doesn't say."""
    has_own_data: bool = False
    """Whether the run file says that no two sites read the same data."""
    conventions: dict[str, str] | None = None
    """The run's `ModelFiles.conventions`. None if no learner has sent such files."""
    layout: str = ""
    """The fingerprint of the run's layout; empty until a learner has sent one."""
    start: StartSetting = "auto"
    """Whether the run starts from a new or a pretrained model; "auto" lets Atoll detect that."""
    done_before: float = 0.0
    """If this run continues an earlier run's model: how far that run had come, from 0 to 1."""
    is_factor_fixed: bool = False
    """Whether the run file sets the learning-rate factor. If so, no ceiling applies
    (`scaled_steps.py`).
    """
    divide_batch: bool = True
    """Whether Atoll may divide a job's batch among the sites."""
    has_length: bool = True
    """Whether the run file has a budget. Otherwise the sites' jobs set the length."""
    is_guest: bool = False
    """Whether this site has joined with a guest's invite, which the run trusts less."""
    checksum_key: str = field(default="", repr=False)
    """The secret for checksums of the model's inputs (`adapter/inputs.py`). Empty for guests."""
    job: JobSettings = field(default_factory=JobSettings)
    """The user's corrections to what Atoll guesses about a site's training."""
    checks_resources: bool = True
    """Whether a site is refused if the run can't fit into the memory or onto the disk."""
    syncer_needs: SyncerNeeds = field(default_factory=SyncerNeeds)

    @property
    def rules(self) -> RunRules:
        """The settings that decide a site's share of a job (`assign`)."""
        num_expected_sites = self.protocol.M
        return RunRules(num_expected_sites, self.divide_batch, self.has_length, self.is_guest)

    def for_model(self, numel: int) -> RunTerms:
        """Return these settings with the number of fragments, P, chosen for a model of `numel`
        values. If the run already has a layout, P is fixed.
        """
        return self if self.layout else replace(self, protocol=self.protocol.for_model(numel))


msgspec.json.Decoder(RunTerms)  # msgspec may crash if two threads race to first use a class


def terms_from(plain: Any) -> RunTerms:
    """Read the syncer's settings. Raises LinkError if this version can't follow them."""
    try:
        return msgspec.convert(plain, RunTerms)
    except (msgspec.ValidationError, SettingsError) as error:
        raise LinkError(
            f"can't use the syncer's settings ({error}): install the same version of Atoll on both "
            "sides",
            retryable=False,
        ) from error
