"""Estimates the CPU time, memory, disk and bandwidth that the syncer needs in a predicted run.

`SyncerLoad` multiplies the measured costs in `costs.py` by the amount of data in a *round*, which
is one merge of every fragment of the model. `Prediction` extends it, and `atoll plan` prints it.
A name that ends in `_bytes_s`, `_mbit_s` or `_mb_s` is a rate, and any other `_s` is in seconds.

The estimates follow what a real syncer does:

- Its worker processes, the *mergers*, receive the sites' pseudo-gradients, merge them, and serve
  the result. They work on *tiles*, which are pieces of a fragment.
- It stores each new version as an *increment*: the compressed change from the previous version.
- It regularly writes a *snapshot* of the run. Once enough increments have piled up, a snapshot also
  adds them up to a new *full copy* of the model in fp32.
- If the setup has a bucket, all of this is stored there instead of on the syncer's disk. The syncer
  then writes each version once, and the sites download it from the bucket.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from atoll.common.machine import STATE_SHARE, UPLOAD_SHARE
from atoll.common.observe.tape.record import KEPT_BYTES
from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.common.store.log.retention import FOLD_AT
from atoll.core.settings import ProtocolSettings
from atoll.simulator import costs
from atoll.simulator.prediction_input import PredictedSite
from atoll.simulator.round_traffic import RoundTraffic, link_s
from atoll.syncer.merger.pool import num_processes
from atoll.syncer.service_settings import ServiceSettings
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.needs import LIFTED_BYTES_PER_PARAM
from atoll.tensors.settings import Rule
from atoll.tensors.sizes import encoded_bytes

MAX_UTILIZATION: Final = 0.7
"""The share of the CPU to plan for. The rest is headroom for catching up and for new learners."""
STATE_BYTES_PER_PARAM = 2
"""Bytes per parameter of the mergers' state, which is the outer momentum in bf16."""
FP32_BYTES = 4
"""Bytes per parameter in a full copy, for a snapshot or a late learner."""
NUM_FULL_COPIES = 3
"""How many full copies are on disk at once: two are kept, and one is being written."""


@dataclass(frozen=True, slots=True)
class SyncerLoad(RoundTraffic):
    """What the syncer's machine has to do in each round, and the resources that this takes.

    From `RoundTraffic` come `P` (the fragments), `H` (the steps per round, `first_H` at the start),
    `round_s`, the codecs `uplink` and `downlink`, and one site's `up_bytes_s` and `down_bytes_s`.
    `setup.params` is the number of parameters.
    """

    tau: int = 2
    """The steps from the syncer's request for a fragment until sites install its new version."""

    @property
    def _increment_bytes(self) -> int:
        """The size of one round's increments, of all fragments together."""
        return encoded_bytes(self.downlink, self.setup.params)

    @property
    def rule(self) -> Rule:
        """The merge rule that `rule = "auto"` will choose. "lifted" needs more CPU and memory."""
        return "mean" if self.setup.pretrained else "lifted"

    @property
    def num_mergers(self) -> int:
        """How many merger processes the syncer will start; 0 if it merges by itself."""
        # Only the model's size matters, so one flat tensor in one fragment stands in for it.
        model = Layout.from_specs([TensorSpec("all", (self.setup.params,), "vector")], 1)
        return num_processes(model, len(self.setup.sites), self.setup.syncer.cores)

    # ------------------------------------------------------------ the network

    @property
    def syncer_bytes_s(self) -> tuple[float, float]:
        """Bytes that the syncer sends and receives per second.

        With a bucket, the syncer writes each version once for all sites, and later reads it back to
        make the next snapshot.
        """
        num_sites = len(self.setup.sites)
        if self.setup.bucket is None:
            return num_sites * self.down_bytes_s, num_sites * self.up_bytes_s
        stored_bytes_s = self._stored_bytes_per_round / self.round_s
        return stored_bytes_s, num_sites * self.up_bytes_s + stored_bytes_s

    @property
    def is_syncer_link_bottleneck(self) -> bool:
        """Whether the syncer's link has a higher utilization than every site's link."""
        sent, received = self.syncer_bytes_s
        syncer = self.setup.syncer
        # Given bytes per second, `link_s` returns the share of the link that they use.
        utilization = max(link_s(sent, syncer.up_mbit_s), link_s(received, syncer.down_mbit_s))
        return utilization > max(map(self.link_utilization, self.setup.sites))

    def join_s(self, site: PredictedSite) -> float:
        """How long a learner that joins late needs to download the model in fp32.

        The model is the last full copy plus the increments since. Normally a merger adds them up
        and sends the sum. With a bucket, the learner has to download all of them.
        """
        params = self.setup.params
        num_increments = self.rounds_per_full_copy / 2  # on average, it joins halfway to the next
        num_bytes = float(FP32_BYTES * params)
        if self.setup.bucket is None:
            computing_s = self.join_cpu_s(num_increments) / self._transfer_cores
            syncer_s = max(computing_s, link_s(num_bytes, self.setup.syncer.up_mbit_s))
        else:
            num_bytes += num_increments * self._increment_bytes
            syncer_s = 0.0
        return max(syncer_s, link_s(num_bytes, site.down_mbit_s)) + self.round_trip_s(site)

    # ------------------------------------------------------------ CPU time

    @property
    def _transfer_cores(self) -> float:
        """The cores available for transfers. Each process uses at most one for them."""
        return MAX_UTILIZATION * max(1, self.num_mergers)

    @property
    def storing_s(self) -> float:
        """How long the syncer needs to receive and store version 0, the initial weights."""
        num_bytes = encoded_bytes(self.setup.dtype, self.setup.params)
        # The cost was measured in bf16, where a parameter has two bytes.
        return costs.STORE_INITIAL_S_PER_PARAM * num_bytes / 2 / self._transfer_cores

    @property
    def cpu_s(self) -> dict[str, float]:
        """The CPU time of one round on the syncer's machine, by activity.

        "decide" is the main process's work, which authorizes each transfer.
        """
        params = self.setup.params
        num_sites = len(self.setup.sites)
        received_bytes = num_sites * encoded_bytes(self.uplink, params)
        num_recipients = 1 if self.setup.bucket else num_sites
        served_bytes = num_recipients * self._increment_bytes
        # A new full copy reads the old copy, adds each round's increment once, and is written.
        copy_s = costs.READ_COPY_S_PER_PARAM + costs.WRITE_COPY_S_PER_PARAM
        snapshot_s_per_param = costs.ADD_INCREMENT_S_PER_PARAM + copy_s / self.rounds_per_full_copy
        return {
            "decide": costs.DECIDE_S_PER_BYTE * (received_bytes + served_bytes),
            "receive": costs.RECEIVE_S_PER_BYTE * received_bytes,
            "merge": costs.merge_s(params, num_sites, self.rule),
            "serve": costs.SERVE_S_PER_BYTE * served_bytes,
            "snapshots": snapshot_s_per_param * params,
        }

    def join_cpu_s(self, num_increments: float) -> float:
        """The mergers' CPU time for a learner that joins this many rounds after a full copy."""
        per_parameter_s = (
            costs.READ_COPY_S_PER_PARAM
            + num_increments * costs.ADD_INCREMENT_S_PER_PARAM
            + FP32_BYTES * costs.SERVE_S_PER_BYTE
        )
        return per_parameter_s * self.setup.params

    @property
    def _merging_cores(self) -> float:
        """The cores that work on one merge: at most one for each tile of the fragment."""
        return max(1.0, min(MAX_UTILIZATION * self.setup.syncer.cores, self.fragment_tiles))

    @property
    def fragment_merge_s(self) -> float:
        """How long it takes to merge a fragment."""
        disk_s = self._merge_disk_bytes / (1e6 * self.setup.syncer.disk_mb_s)
        return max(disk_s, self.cpu_s["merge"] / self._merging_cores) / self.P

    @property
    def min_round_s(self) -> float:
        """The minimum time that the syncer's machine needs for a round, given its CPUs and disk."""
        cpu_s = self.cpu_s
        all_work_s = sum(cpu_s.values()) / self.setup.syncer.cores
        # A merger uses at most one core for transfers.
        transfer_s = (cpu_s["receive"] + cpu_s["serve"]) / max(1, self.num_mergers)
        disk_s = self.disk_bytes_s * self.round_s / (1e6 * self.setup.syncer.disk_mb_s)
        return max(self.P * self.fragment_merge_s, all_work_s, transfer_s, disk_s)

    @property
    def cores(self) -> int:
        """How many cores the syncer uses in the first rounds, when it is busiest."""
        first = self.at_first  # the same estimates, with the shorter rounds of the start
        wanted = math.ceil(sum(first.cpu_s.values()) / (MAX_UTILIZATION * first.round_s))
        return min(wanted, self.setup.syncer.cores)  # with fewer, the rounds are longer

    # ------------------------------------------------------------ memory

    @property
    def upload_memory_bytes(self) -> int:
        """The syncer's memory for pseudo-gradients, if all learners send at once."""
        # A fragment is requested every H / P steps, and is under way for tau steps. With H = 24,
        # P = 24 and tau = 2, each site can so have 1 + 2 pseudo-gradients at the syncer.
        num_per_site = 1 + math.ceil(self.tau * self.P / self.first_H)
        return (
            len(self.setup.sites) * num_per_site * encoded_bytes(self.uplink, self.fragment_params)
        )

    @property
    def state_on_disk_bytes(self) -> float:
        """The part of the mergers' state that doesn't fit its share of the memory."""
        in_memory_bytes = STATE_SHARE * 1e9 * self.setup.syncer.memory_gb
        return max(0.0, STATE_BYTES_PER_PARAM * self.setup.params - in_memory_bytes)

    @property
    def memory_bytes(self) -> float:
        """The syncer's total memory: processes, merge state, uploads, and one merge's workspace."""
        state = STATE_BYTES_PER_PARAM * self.setup.params - self.state_on_disk_bytes
        merge = LIFTED_BYTES_PER_PARAM * self.fragment_params if self.rule == "lifted" else 0
        processes = (1 + self.num_mergers) * costs.PROCESS_BYTES
        return processes + state + self.upload_memory_bytes + merge

    @property
    def trouble(self) -> str:
        """Why the run won't work; empty if it will.

        Only the syncer's memory is checked, because longer rounds relieve every other bottleneck.
        """
        memory_gb = self.setup.syncer.memory_gb  # uploads may use `UPLOAD_SHARE` of it
        if self.upload_memory_bytes / 1e9 <= UPLOAD_SHARE * memory_gb:
            return ""
        needed_gb = math.ceil(self.upload_memory_bytes / 1e9 / UPLOAD_SHARE)
        return (
            f"the syncer has {memory_gb:g} GB of memory, but needs {needed_gb} GB for the uploads"
        )

    # ------------------------------------------------------------ storage

    @property
    def _rounds_per_snapshot(self) -> float:
        """A snapshot is due after a time or a number of merges, whichever comes first.

        Not every snapshot writes a full copy: see `rounds_per_full_copy`.
        """
        service = ServiceSettings()
        num_rounds = min(
            service.snapshot_every_s / self.round_s,
            service.snapshot_every_merges / ProtocolSettings().P,
        )
        if self.setup.bucket:  # more often, because late learners download every increment
            num_rounds = min(num_rounds, KEPT_INCREMENTS)
        return max(1.0, num_rounds)

    @property
    def rounds_per_full_copy(self) -> float:
        """The rounds between two full copies of the model.

        A snapshot only writes a new copy once the increments since the last copy are `FOLD_AT`
        times as large as a copy (in a bucket: as large). If that takes 15.1 rounds, and there is a
        snapshot every 10 rounds, the result is 20.
        """
        params = self.setup.params
        threshold_in_copies = 1 if self.setup.bucket else FOLD_AT
        threshold_bytes = threshold_in_copies * FP32_BYTES * params
        rounds_to_threshold = threshold_bytes / self._increment_bytes
        rounds_per_snapshot = self._rounds_per_snapshot
        return rounds_per_snapshot * math.ceil(rounds_to_threshold / rounds_per_snapshot)

    @property
    def _stored_bytes_per_round(self) -> float:
        """Bytes that a round adds to the store: its increments, and its share of a full copy."""
        params = self.setup.params
        return self._increment_bytes + FP32_BYTES * params / self.rounds_per_full_copy

    @property
    def _merge_disk_bytes(self) -> float:
        """Bytes that the merges of one round read from the disk and write to it."""
        increments = 0 if self.setup.bucket else self._increment_bytes
        return increments + 2 * self.state_on_disk_bytes  # the state is read and written back

    @property
    def disk_bytes_s(self) -> float:
        """Bytes per second to and from the syncer's disk. Whatever is stored is read again for the
        next snapshot.
        """
        stored = 0.0 if self.setup.bucket else self._stored_bytes_per_round
        return 2 * (stored + self.state_on_disk_bytes) / self.round_s

    @property
    def disk_bytes(self) -> float:
        """The space that the run needs, on the syncer's disk or in the bucket."""
        params = self.setup.params
        # Increments are kept back to the full copy of the second newest snapshot. The syncer keeps
        # `KEPT_INCREMENTS` more rounds before that, so that slow learners can catch up.
        num_rounds = KEPT_INCREMENTS + self.rounds_per_full_copy + self._rounds_per_snapshot
        increments = num_rounds * self._increment_bytes
        copies = NUM_FULL_COPIES * FP32_BYTES * params
        event_recordings = KEPT_BYTES  # the size limit of the syncer's recorded events
        return copies + increments + self.state_on_disk_bytes + event_recordings

    @property
    def rollback_bytes(self) -> int:
        """The extra space for the snapshots that are kept for `atoll rollback`.

        They are only kept if four times as much space is free. Each snapshot has a full copy, and
        on average half of the increments until the next full copy.
        """
        params = self.setup.params
        increments = self.rounds_per_full_copy / 2 * self._increment_bytes
        return ServiceSettings().keep_snapshots * round(FP32_BYTES * params + increments)
