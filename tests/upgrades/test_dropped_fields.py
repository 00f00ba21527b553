"""Reading a snapshot of Atoll 0.6 loses no field, except those that are listed here.

Decoding ignores unknown fields and fills in defaults, so a field that is renamed without a
conversion would silently lose its value. To find such fields, the test replaces one value at a time
with one that fits no type. If the snapshot can still be read, nothing has used that value.

Fields of objects that the kept run doesn't have, such as leases, aren't covered.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from atoll.common.store.log import OtherVersion
from atoll.common.store.log.core_state import saved_state
from atoll.common.store.log.reader import blobs_of
from atoll.common.store.log.snapshots import Snapshot, read_snapshot

KEPT = Path(__file__).with_name("kept") / "0.6.0"
FITS_NO_TYPE = msgspec.msgpack.Ext(1, b"")
DROPPED = {
    "fragments.skipped_rounds",
    "has_site_finished",
    "stop_why",
    "length.adds_up",  # is computed from the plans
    "length.loops",  # the seats describe the loops now
    "sites.a.data",  # each plan gets a dataset ID instead
}
"""The fields that today's state has no place for. `a` is the name of the kept run's site."""


def is_readable(snapshot: Snapshot, fields: dict[str, Any]) -> bool:
    try:
        saved_state(msgspec.structs.replace(snapshot, core=msgspec.msgpack.encode(fields)))
    except (OtherVersion, AttributeError):  # the latter if the conversion looks inside the value
        return False
    return True


def dropped_keys(snapshot: Snapshot, root: dict[str, Any], node: Any, path: str) -> Iterator[str]:
    """The paths of the keys in `node`, a part of `root`, whose values are never read."""
    if isinstance(node, list):
        for item in node:
            yield from dropped_keys(snapshot, root, item, path)
    elif isinstance(node, dict):
        for key, value in node.items():
            node[key] = FITS_NO_TYPE
            is_dropped = is_readable(snapshot, root)
            node[key] = value
            if is_dropped:
                yield f"{path}{key}"
            else:
                yield from dropped_keys(snapshot, root, value, f"{path}{key}.")


def test_conversion_from_0_6_drops_only_the_listed_fields() -> None:
    dropped: set[str] = set()
    for file in sorted((KEPT / "state" / "snap").iterdir()):
        snapshot = read_snapshot(blobs_of(KEPT, "state"), f"snap/{file.name}")
        fields = msgspec.msgpack.decode(snapshot.core)
        assert is_readable(snapshot, fields)
        dropped.update(dropped_keys(snapshot, fields, fields, ""))
    assert sorted(dropped) == sorted(DROPPED)
