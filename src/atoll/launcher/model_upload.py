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
    earlier_run, endpoint = read_note(model), endpoint_of(invite)
    earlier_layout = Layout.from_dict(earlier_run.layout)  # its tensors, fragments and tiles
    with ExitStack() as stack:
        slices = open_tensors(model, earlier_run, stack)
        syncer = stack.enter_context(closing(FirstContact(endpoint, time.monotonic() + CONTACT_S)))
        layout = _agree_on_layout(syncer, earlier_layout)
        syncer.send_model_files(earlier_run.files)  # so a site with another tokenizer is refused

        transport = stack.enter_context(closing(transport_for(endpoint)))
        stack.callback(transport.stop, CLOSE_S)
        connection = stack.enter_context(closing(transport.connect()))
        for fragment, tiles in enumerate(layout.tiles):
            yield fragment / layout.num_fragments
            encode = partial(_encode_tile, slices, tiles)
            # An upload without a pseudo-gradient holds initial weights.
            upload = TileUpload(layout, fragment, pseudo_gradient=None, file=encode)
            _upload(transport, connection, upload)


def _agree_on_layout(syncer: FirstContact, earlier_layout: Layout) -> Layout:
    """Divide the model into the fragments and tiles that the new run's settings ask for, and tell
    the syncer. Returns the run's layout.
    """
    run_settings = syncer.terms().for_model(earlier_layout.numel)
    layout = Layout.from_specs(
        earlier_layout.tensors,
        num_fragments=run_settings.protocol.P,
        frozen_digests=earlier_layout.frozen_digests,
    )
    return syncer.agree(replace(layout, tile_numel=run_settings.tile_numel))


def _upload(transport: Transport, connection: Connection, upload: TileUpload) -> None:
    """Upload one fragment. Retries after a broken connection or a restart of the syncer."""
    transport.up.note_progress()  # start the clock for `CONTACT_S`
    while True:
        try:
            # `again` first asks which tiles are missing. Even on our first try, the syncer may have
            # some from an earlier `atoll up`.
            transport.upload(connection, upload, wanted=lambda: True, again=True)
            return
        except LinkError as error:
            last_progress_at_s = transport.up.moved_s
            if not error.retryable or time.monotonic() > last_progress_at_s + CONTACT_S:
                raise
        time.sleep(RETRY_S)


def _encode_tile(slices: dict[str, Any], tiles: tuple[Tile, ...], number: int) -> Body:
    """Encode the tile with this number for uploading, without loss."""
    return TileFile.exact(tile_values(slices, tiles[number])).body


def tile_values(slices: dict[str, Any], tile: Tile) -> torch.Tensor:
    """Read one tile's values into a flat tensor.

    `slices` maps each tensor's name in the run to its safetensors slice, which reads rows from
    disk when it is indexed. A tile consists of *spans*, each a range of values from one tensor.
    """
    values = torch.zeros(tile.size)
    for span in tile.spans:
        name, row_numel = span.piece.name, span.piece.row_numel  # of the span's tensor
        tensor = slices[name]
        rows = tensor[span.rows] if tensor.get_shape() else tensor[...]  # a scalar has no rows
        skipped = span.in_tensor.start % row_numel  # a huge row may span several tiles
        values[span.in_tile] = rows.reshape(-1)[skipped : skipped + span.numel]
    return values
