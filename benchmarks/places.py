"""What it costs to keep a run in a bucket, instead of letting learners connect to the syncer.

    python benchmarks/places.py                 # 3 learners, two minutes per row

The bucket is simulated in memory. Requests take as long as the row says, and writes twice as long.
Like with a real bucket, learners poll for news every half second. The costs are Amazon's prices for
the requests. All learners and the syncer are in one process, and pause between steps to leave each
other enough time.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).parents[1] / "studies"))

import torch
from torch import nn

import atoll
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_to
from atoll.common.protocol.passes import new_secret
from atoll.common.store.bucket import BucketBlobs
from atoll.common.store.interface import ANY, Body
from atoll.common.syncer_client import fetch_status
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.simulator.blobs import MemoryBlobs
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.syncer.settings import PENDING_LAYOUT, SyncerSettings

NUM_LEARNERS = 3
WRITE_USD, READ_USD = 5e-6, 4e-7
"""S3 Standard, us-east-1, December 2026. Lists cost the same as writes. Deleting is free."""
RUN, SECRET = "places", new_secret()


class FarBlobs:
    """A store that answers slowly."""

    poll_s = BucketBlobs.poll_s

    def __init__(self, inner: MemoryBlobs, delay_s: float) -> None:
        self._inner, self._delay_s = inner, delay_s
        self.spent_usd = 0.0

    def create(self, name: str, body: Body) -> bool:
        self._wait(2, WRITE_USD)
        return self._inner.create(name, body)

    def get(self, name: str, max_bytes: int = ANY) -> bytes | None:
        self._wait(1, READ_USD)
        return self._inner.get(name, max_bytes)

    def names(self, folder: str, after: str = "", most: int = ANY) -> list[str]:
        self._wait(1, WRITE_USD)
        return self._inner.names(folder, after, most)

    def delete(self, names: Iterable[str]) -> None:
        if all_ := list(names):
            self._wait(1, 0.0)
            self._inner.delete(all_)

    def _wait(self, times: int, price_usd: float) -> None:
        self.spent_usd += price_usd
        time.sleep(times * self._delay_s)


def train(invite: object, name: str, step_s: float, until_s: float) -> None:
    torch.manual_seed(len(name))
    model = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 64))
    with atoll.join(model, invite=invite, name=name) as learner:  # type: ignore[arg-type]
        while time.monotonic() < until_s and learner.step(tokens=100):
            with torch.no_grad():
                for weights in model.parameters():
                    weights.add_(torch.randn_like(weights), alpha=1e-3)
            time.sleep(step_s)


def measure(delay_ms: int | None, step_s: float, seconds: float) -> str:
    """Measure one row of the table."""
    settings = SyncerSettings(
        RunSettings(RUN, PENDING_LAYOUT, 10**12), ProtocolSettings(M=NUM_LEARNERS)
    )
    inner, stores = MemoryBlobs(), list[FarBlobs]()

    def open_store(*_: object) -> FarBlobs:
        stores.append(FarBlobs(inner, (delay_ms or 0) / 1000))
        return stores[-1]

    places = ("atoll.common.links.conversation.store_at", "atoll.common.store.log.reader.store_at")
    patched = [mock.patch(each, open_store) for each in places if delay_ms is not None]
    for patch in patched:
        patch.start()
    with tempfile.TemporaryDirectory() as root:
        service = SyncerService(
            settings, SyncerOptions(root, SECRET, new=True, uses_mailbox=delay_ms is not None)
        )
        address = service.start()
        syncer_address, store = (Address("127.0.0.1", address.port),), f"{root}/{RUN}"
        invite = invite_to(
            RUN,
            syncer_address if delay_ms is None else (),
            "",
            SECRET,
            "" if delay_ms is None else store,
        )
        until_s = time.monotonic() + seconds
        learners = [
            threading.Thread(target=train, args=(invite, f"site-{n}", step_s, until_s))
            for n in range(NUM_LEARNERS)
        ]
        for each in learners:
            each.start()
        time.sleep(seconds - 2)
        status = fetch_status(invite_to(RUN, syncer_address, "", SECRET))
        merges, merged, trained = status["tally"]["merges"], status["merged"], status["trained"]
        part = status["participation"]
        for each in learners:
            each.join()
        service.stop()
    for patch in patched:
        patch.stop()
    spent_usd = 24 * 3600 * sum(each.spent_usd for each in stores) / seconds
    where = "a syncer" if delay_ms is None else f"a bucket, {delay_ms} ms per request"
    return (
        f"| {step_s:g} s | {where} | {60 * merges / seconds:.0f} | {part:.0%} | "
        f"{merged / max(1, trained):.0%} | {f'${spent_usd:.2f}' if stores else ''} |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=120.0, help="length of each run")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print("| step | learners use | merges per minute | participation | merged | requests per day |")
    print("| --- | --- | --- | --- | --- | --- |")
    for step_s in (0.3, 1.0):
        for delay_ms in (None, 30, 100):
            print(measure(delay_ms, step_s, options.seconds), flush=True)


if __name__ == "__main__":
    main()
