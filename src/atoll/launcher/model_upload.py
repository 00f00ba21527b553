"""Uploads the model of an earlier run to a new run's syncer, as the new run's initial weights.

`atoll up` calls `send_model` before it starts the sites, when it continues a run that was taken
down or has lost its log (`earlier_model.py`). Normally the first learner uploads the initial
weights (*version 0*). This module uses the same protocol, so it works wherever the syncer is. The
sites then download the model like any learner that joins late.

A model is divided into *fragments*, and each fragment into *tiles* of a few million values. The
tiles are read from disk as they are sent, so the model doesn't have to fit in memory.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from atoll.common.links import LinkError
from atoll.common.links.choice import transport_for
from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.tile_upload import TileUpload
from atoll.common.links.transfer_threads import Connection
from atoll.common.links.transport import Transport
from atoll.common.protocol.invite import Invite
from atoll.common.store.interface import Body
from atoll.launcher.earlier_model import open_tensors, read_note
from atoll.learner.first_contact import FirstContact
from atoll.tensors import Layout
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile

CONTACT_S = 120.0
"""How long the syncer may be unreachable before the upload fails."""
RETRY_S = 1.0
"""The pause before a failed upload is retried."""
CLOSE_S = 2.0
"""How long to wait for the transport to stop."""


def send_model(model: Path, invite: Invite) -> Iterator[float]:
    """Upload the model in the folder `model`, and yield the fraction that is done so far.

    It is safe to repeat. `invite` must have an operator's rights. Raises LinkError or
    SettingsError.
    """
    note, endpoint = read_note(model), endpoint_of(invite)
    earlier_layout = Layout.from_dict(note.layout)
    with ExitStack() as stack:
        tensors = open_tensors(model, note, stack)
        syncer = stack.enter_context(closing(FirstContact(endpoint, time.monotonic() + CONTACT_S)))
        # The new run's settings may divide the model into different fragments and tiles.
        terms = syncer.terms().for_model(earlier_layout.numel)
        layout = Layout.from_specs(
            earlier_layout.tensors, terms.protocol.P, earlier_layout.frozen_digests
        )
        layout = syncer.agree(replace(layout, tile_numel=terms.tile_numel))
        syncer.send_model_files(note.files)  # so that a site with another tokenizer is refused

        transport = stack.enter_context(closing(transport_for(endpoint)))
        stack.callback(transport.stop, CLOSE_S)
        connection = stack.enter_context(closing(transport.connect()))
        for fragment, tiles in enumerate(layout.tiles):
            yield fragment / layout.num_fragments
            upload = TileUpload(layout, fragment, None, partial(_tile_file, tensors, tiles))
            _upload(transport, connection, upload)


def _upload(transport: Transport, connection: Connection, upload: TileUpload) -> None:
    """Upload one fragment. Retries after a broken connection or a restart of the syncer."""
    transport.up.note_progress()
    while True:
        try:
            transport.upload(connection, upload, wanted=lambda: True, again=True)
            return
        except LinkError as error:
            if not error.retryable or time.monotonic() > transport.up.moved_s + CONTACT_S:
                raise
        time.sleep(RETRY_S)


def _tile_file(tensors: dict[str, Any], tiles: tuple[Tile, ...], number: int) -> Body:
    """Encode the tile with this number for uploading, without loss."""
    return TileFile.exact(tile_values(tensors, tiles[number])).body


def tile_values(slices: dict[str, Any], tile: Tile) -> torch.Tensor:
    """Read one tile's values into a flat tensor.

    `slices` maps each tensor's name in the run to its safetensors slice. A tile consists of
    *spans*, each of which is a range of values from one tensor.
    """
    values = torch.zeros(tile.size)
    for span in tile.spans:
        tensor = slices[span.piece.name]
        rows = tensor[span.rows] if tensor.get_shape() else tensor[...]  # a scalar has no rows
        skipped = span.in_tensor.start % span.piece.row_numel  # a huge row may span several tiles
        values[span.in_tile] = rows.reshape(-1)[skipped : skipped + span.numel]
    return values
