"""Reads the model from the run's log: a complete version of each fragment, then all later changes.

This computes `published + increment`, exactly as each learner does, so the result is identical to
the published version, bit for bit. The digest confirms it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from atoll.blobs.interface import Blobs
from atoll.run_log import LogDamaged, RunNotFound
from atoll.run_log.entries import Fact, LaidOut, NewVersion
from atoll.run_log.names import ALL, read_name
from atoll.run_log.reader import Recovered, Trimmed, read_from_older, read_run
from atoll.run_log.snapshots import Version
from atoll.tensors import Layout
from atoll.tensors.pieces import FragmentLayout
from atoll.tensors.published import Published, Update, apply_update
from atoll.tensors.settings import Codec
from atoll.wire.protocol import KEPT_INCREMENTS


@dataclass
class Held:
    """The newest version of a fragment, and its most recent changes with their file names."""

    published: Published
    full: Version
    """A version with all its values in one file."""
    increments: deque[tuple[str, Tensor]] = field(
        default_factory=lambda: deque(maxlen=KEPT_INCREMENTS)
    )

    @property
    def recent(self) -> tuple[str, ...]:
        """The files that hold the most recent changes, oldest first."""
        return tuple(name for name, _ in self.increments)


@dataclass(frozen=True)
class StoredModel:
    """The layout, and the newest version of each fragment. Early in a run, some are missing."""

    layout: Layout
    codec: Codec
    """How the changes between versions are encoded."""
    held: dict[int, Held]


def read_parameters(blobs: Blobs, run: Recovered) -> tuple[Recovered, StoredModel | None]:
    """Read the newest version of each fragment; None if the run has no layout yet.

    If one of the snapshot's files is damaged, this reads the run again from an older snapshot. Use
    the returned run from then on.
    """
    while True:
        try:
            return run, _read_versions(blobs, run)
        except LogDamaged as damage:
            if run.snapshot is None:
                raise
            run = read_from_older(blobs, run.snapshot, damage)


class Following:
    """Follows a run's model by reading its log, without asking the syncer. Raises
    `RunNotFound` if there is no run, or no learner has joined it yet.
    """

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._begin()

    def _begin(self) -> None:
        run, found = read_parameters(self._blobs, read_run(self._blobs))
        if found is None:
            raise RunNotFound("no learner has joined yet")
        self._end, self.parameters = run.end, found

    def poll(self) -> None:
        """Read new versions."""
        end = replace(self._end)  # if a version can't be read, the next call tries it again
        try:
            for entry in end.read_to_end():
                _apply(self._blobs, self.parameters, entry.facts)
                self._end = replace(end)
        except (Trimmed, LogDamaged):  # probably just deleted; real damage will raise again
            self._begin()


def _read_versions(blobs: Blobs, run: Recovered) -> StoredModel | None:
    laid_out = (fact.layout for fact in run.facts if isinstance(fact, LaidOut))
    layout = run.snapshot.layout if run.snapshot else next(laid_out, None)
    if layout is None:
        return None
    model = StoredModel(Layout.from_dict(layout), run.numbers["merge"]["downlink_codec"], {})
    if run.snapshot is not None:
        for fragment, version in run.snapshot.versions.items():
            held = model.held[fragment] = read_full(blobs, model.layout, fragment, version)
            for name in version.recent:
                increment = torch.frombuffer(_body(blobs, name), dtype=torch.uint8)
                held.increments.append((name, increment))
    _apply(blobs, model, run.facts)
    return model


def _apply(blobs: Blobs, model: StoredModel, facts: Sequence[Fact]) -> None:
    """Bring the model up to date with the new versions among these facts."""
    for fact in facts:
        if not isinstance(fact, NewVersion):
            continue
        fragment, number, name = fact.merge.fragment, fact.merge.version, fact.blob
        if fragment in model.held and number <= model.held[fragment].published.version:
            continue  # already in the snapshot
        if read_name(name).form == ALL:  # version 0, or after a rollback
            version = Version(number, fact.digest, name)
            model.held[fragment] = read_full(blobs, model.layout, fragment, version)
            continue
        held, body = model.held[fragment], _body(blobs, name)
        whole = model.layout.fragments[fragment]
        update = Update(number, fact.digest, "increments", (body,))
        held.published = _apply_version(held.published, update, model.codec, whole, name)
        held.increments.append((name, torch.frombuffer(body, dtype=torch.uint8)))


def read_full(blobs: Blobs, layout: Layout, fragment: int, version: Version) -> Held:
    """Read a version that has all its values in one file."""
    update = Update(version.number, version.digest, "full", (_body(blobs, version.blob),))
    whole = layout.fragments[fragment]
    return Held(_apply_version(None, update, "fp32", whole, version.blob), version)


def _apply_version(
    base: Published | None, update: Update, codec: Codec, whole: FragmentLayout, name: str
) -> Published:
    try:
        return apply_update(base, update, codec, whole.numel, whole.num_exact)
    except (ValueError, RuntimeError) as error:  # the size or the digest is wrong
        raise LogDamaged(name, str(error)) from error


def _body(blobs: Blobs, name: str) -> memoryview:
    body = blobs.get(name)
    if body is None:
        raise LogDamaged(name, "it is missing")
    return memoryview(bytearray(body))
