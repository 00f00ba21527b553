"""The `[service]` table of a run file: where the syncer listens, its limits, and the prices."""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.common.protocol import AccessError
from atoll.common.protocol.addresses import parse_address
from atoll.core.settings import INTERNAL, SettingsError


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
    cores: int = 0
    """The most CPU cores that the syncer uses. 0: all, or a quarter on a Slurm login node."""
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
        for name in (
            "max_hours",
            "price_per_gb",
            "price_per_hour",
            "max_cost",
            "cores",
            "keep_snapshots",
        ):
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
        if self.standby:
            try:
                parse_address(self.standby)
            except AccessError as error:
                raise SettingsError(f"standby: {error}") from error
