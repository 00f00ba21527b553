"""Sends a fetched model to a new run's syncer, as its version 0.

That is the same upload as a first learner's. So it works at every place, and one tile at a time.
The sites then download the model like learners that come late.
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
from atoll.common.links.transfer_threads import Connection
from atoll.common.links.transport import TileUpload, Transport
from atoll.common.protocol.invite import Invite
from atoll.common.store.interface import Body
from atoll.launcher.earlier_model import open_tensors, read_note
from atoll.learner.run_terms import FirstContact
from atoll.tensors import Layout
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile

CONTACT_S = 120.0
"""How long the syncer may be out of reach."""
PAUSE_S, CLOSE_S = 1.0, 2.0


def send_model(model: Path, invite: Invite) -> Iterator[float]:
    """Send the model as version 0, and yield the share that is saved. It is safe to repeat.

    `invite` has to be an operator's. Raises LinkError or SettingsError.
    """
    note, endpoint = read_note(model), endpoint_of(invite)
    earlier = Layout.from_dict(note.layout)
    with ExitStack() as stack:
        tensors = open_tensors(model, note, stack)
        syncer = stack.enter_context(closing(FirstContact(endpoint, time.monotonic() + CONTACT_S)))
        # The new run may divide the model differently.
        terms = syncer.terms().for_model(earlier.numel)
        layout = Layout.from_specs(earlier.tensors, terms.protocol.P, earlier.frozen_digests)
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
    """Send a fragment, also across a broken link or a restart of the syncer."""
    transport.up.note_progress()
    while True:
        try:
            transport.upload(connection, upload, wanted=lambda: True, again=True)
            return
        except LinkError as error:
            if not error.retryable or time.monotonic() > transport.up.moved_s + CONTACT_S:
                raise
        time.sleep(PAUSE_S)


def _tile_file(tensors: dict[str, Any], tiles: tuple[Tile, ...], number: int) -> Body:
    return TileFile.exact(tile_values(tensors, tiles[number])).body


def tile_values(slices: dict[str, Any], tile: Tile) -> torch.Tensor:
    """Read a tile from the slices of safetensors files, which are keyed by canonical name."""
    values = torch.zeros(tile.size)
    for span in tile.spans:
        tensor = slices[span.piece.name]
        rows = tensor[span.rows] if tensor.get_shape() else tensor[...]  # a scalar has no rows
        skipped = span.in_tensor.start % span.piece.row_numel  # a huge row may span several tiles
        values[span.in_tile] = rows.reshape(-1)[skipped : skipped + span.numel]
    return values
