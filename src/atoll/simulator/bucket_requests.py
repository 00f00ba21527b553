"""What a predicted run pays for requests, if its sites and its syncer talk through a bucket.

Every message and every piece of a model is then a file. Cloud storage charges for each write and
each read, on top of the bytes.
"""

from __future__ import annotations

from atoll.simulator.prediction_input import Bucket
from atoll.simulator.round_traffic import HOUR_S, RoundTraffic

BUCKET_MESSAGE_S = 1.0
"""The minimum time between two messages that a learner writes to a bucket."""
BUCKET_POLL_S = 0.5
"""The time between two polls of a bucket for new messages."""


def hourly_request_cost(run: RoundTraffic, bucket: Bucket) -> float:
    """The hourly cost of requests to the bucket. All counts below are per hour."""
    num_sites = len(run.setup.sites)
    num_fragments = run.P
    merges = HOUR_S * num_fragments / run.round_s
    tiles = merges * run.fragment_tiles  # each tile (a piece of a fragment) is one file
    polls = HOUR_S / BUCKET_POLL_S
    step_reports = sum(HOUR_S / max(BUCKET_MESSAGE_S, site.step_s) for site in run.setup.sites)
    writes = (
        step_reports
        # For each merge and site: the syncer's request, the site's commit, and the new version.
        + 3 * merges * num_sites
        + max(HOUR_S, merges)  # the syncer's other writes: one per second or per merge
        + polls  # the syncer polls with list requests, which cost as much as writes
        + (num_sites + 1) * tiles  # each site's pseudo-gradient, and the merged result
    )
    reads = (
        (polls + merges) * num_sites  # the sites read the syncer's messages
        + step_reports
        # The syncer reads each pseudo-gradient. Each site reads the merged result, and so does
        # the syncer for its next snapshot.
        + (2 * num_sites + 1) * tiles
    )
    return (writes * bucket.per_million_writes + reads * bucket.per_million_reads) / 1e6
