"""Runs a learner's uploads and downloads, in worker threads.

The *driver* (`driver.py`) is the learner's thread that talks to the syncer. It must never block, so
it starts each transfer here, and later finds the result or the failure in its inbox. Three things
are transferred, one fragment (a group of the model's tensors) at a time:

    a pseudo-gradient, up    what training has changed. The driver's state machine retries it
    a merged version, down   the driver's state machine retries it, from the tiles that arrived
    version 0, up            the run's initial model, which one learner sends. Retried here

A fragment travels as several files, called *tiles*. The worker threads never touch the model. To
get its values, they queue a `CutOperation`, which copies a fragment between two training steps.

An exception that isn't caught here also goes to the driver's inbox. That crashes the driver, and
the training thread then raises an error with the same message.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from atoll.common.links import BadCopyError, GivenUpError, LinkError, RefusedError, is_final
from atoll.common.links.tile_upload import TileUpload
from atoll.common.links.transfer_threads import Connection
from atoll.common.links.transport import Transport
from atoll.common.store.log.chain import tile_digest, version_digest
from atoll.common.store.log.download import Arrivals
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient, digest_of_weights
from atoll.core.learner.state import NON_FINITE
from atoll.core.settings import SettingsError
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.shard import NotFiniteError
from atoll.learner.distributed.tasks import CutOperation
from atoll.tensors.published import TileUpdate, Update, Version
from atoll.tensors.tile_files import TileFile

INITIAL_RETRY_S = 1.0
"""The pause before another attempt to upload version 0."""
POLL_S = 0.2
"""How often a thread that waits for a fragment's copy checks whether it is still needed."""

log = logging.getLogger("atoll.learner")


@dataclass(frozen=True, slots=True)
class FetchedVersion:
    """A version of a fragment was downloaded and checked."""

    fragment: int
    update: Update
    base: Version | None = None
    """The version to which `update` applies. None if it is a full copy."""


@dataclass(frozen=True, slots=True)
class OwnFragment:
    """A fragment of the model's own weights, in the form of a downloaded version 0."""

    fragment: int
    update: Update


class _PartialDownload(NamedTuple):
    """The tiles that a download has received so far. They only apply to the version `base`."""

    base: Version | None
    tiles: Arrivals


class Transfers:
    """Runs uploads and downloads. The public methods return at once, and a worker thread later
    passes the result to `tell`, which puts it in the driver's inbox.
    """

    def __init__(
        self, transport: Transport, operations: Operations, tell: Callable[[object], None]
    ):
        self._operations = operations
        self._layout = operations.model.layout
        self._tell_driver = tell
        self._stopped = threading.Event()
        self._partial_downloads: dict[int, _PartialDownload] = {}
        """For each fragment whose last download failed, where the next attempt can continue."""
        self.saved_fragments: frozenset[int] = frozenset()
        """The fragments whose version 0 the syncer has. The driver keeps this up to date."""
        self.transport = transport
        """Moves the tiles. `up` and `down` are its worker threads for each direction."""

    def stop(self, limit_s: float) -> None:
        """Stop the threads."""
        self._stopped.set()
        self.transport.stop(limit_s)

    # ------------------------------------------------------------ pseudo-gradients

    def upload(self, pseudo_gradient: PseudoGradient, operation: CutOperation) -> None:
        """Send a pseudo-gradient, once `operation` has copied and encoded it. If the driver
        withdraws the operation, stop at the next tile. A retry only sends the missing tiles.
        """
        is_retry = operation.was_sent
        operation.was_sent = True
        self.transport.up.submit(
            lambda connection: self._tell_driver(
                self._upload(connection, pseudo_gradient, operation, is_retry)
            )
        )

    def _upload(
        self,
        connection: Connection,
        pseudo_gradient: PseudoGradient,
        operation: CutOperation,
        is_retry: bool,
    ) -> ev.Uploaded | ev.UploadFailed:
        """Send the tiles. After a `final` failure, the pseudo-gradient isn't sent again."""
        try:
            files = self.wait_for_tiles(operation)
            upload = TileUpload(
                self._layout,
                pseudo_gradient.fragment,
                pseudo_gradient,
                lambda tile: files[tile].body,
            )
            self.transport.upload(
                connection, upload, lambda: not operation.withdrawn, again=is_retry
            )
        except NotFiniteError as error:
            return ev.UploadFailed(
                pseudo_gradient.id, f"not sent: {error}", final=True, code=NON_FINITE
            )
        except ValueError as error:  # the syncer's answer is garbled, so a retry may work
            return ev.UploadFailed(pseudo_gradient.id, f"not sent: {error}", final=False)
        except RefusedError as error:
            return ev.UploadFailed(
                pseudo_gradient.id, error.sentence, final=is_final(error), code=error.code
            )
        except LinkError as error:
            return ev.UploadFailed(pseudo_gradient.id, str(error), final=is_final(error))
        return ev.Uploaded(pseudo_gradient.id)

    def wait_for_tiles(self, operation: CutOperation) -> list[TileFile]:
        """Wait until a fragment is copied and encoded. Raises NotFiniteError or GivenUpError."""
        while not wait([operation.files], POLL_S).done:
            if operation.withdrawn or self._stopped.is_set():
                raise GivenUpError("this pseudo-gradient isn't needed any more")
        return operation.files.result()

    def _copy_own_tiles(self, fragment: int, reads_installed: bool = False) -> list[TileFile]:
        """Copy a fragment's exact values from the model, and wait for them. With `reads_installed`,
        copy the last installed version instead, which lacks this site's training since then.
        """
        operation = CutOperation(fragment, reads_installed=reads_installed)
        self._operations.order(operation)
        files = self.wait_for_tiles(operation)
        self.transport.up.note_progress()  # so that `join` doesn't time out on a large model
        # `exact` stores fp32 values as bf16 if that loses nothing.
        return [file if file.codec == "bf16" else TileFile.exact(file.values()) for file in files]

    # ------------------------------------------------------------ versions

    def fetch(self, order: fx.Fetch, base: Version | None, may_have_initial: bool) -> None:
        """Start downloading the version in `order`, or a newer one.

        `base` is the version that this learner has, so that only the changes since then are needed.
        None asks for a full copy. `may_have_initial` says that training hasn't started. The model
        may then equal version 0, and tiles that match its own values needn't be downloaded.
        """
        self.transport.down.submit(
            lambda connection: self._tell_driver(
                self._fetch(connection, order, base, may_have_initial)
            )
        )

    def _fetch(
        self, connection: Connection, order: fx.Fetch, base: Version | None, may_have_initial: bool
    ) -> FetchedVersion | ev.FetchFailed:
        """Download and check a version. A failure with `full` asks for a full copy next time."""
        fragment, version = order.fragment, order.version

        def own_files() -> Sequence[TileFile]:
            """The model's own tiles, if they may replace a download. Copied only on demand."""
            if may_have_initial:
                with suppress(NotFiniteError):
                    return self._copy_own_tiles(fragment)
            return ()

        partial = self._partial_downloads.pop(fragment, None)
        if partial is None or partial.base is not base:
            partial = _PartialDownload(base, tiles={})
        num_received_before = self.transport.num_received
        try:
            # This skips the tiles that are in `partial.tiles`, and adds each new tile there.
            update = self.transport.fetch(
                connection, self._layout, fragment, base, version, own_files, partial.tiles
            )
        except LinkError as error:
            self._partial_downloads[fragment] = partial
            # After a bad copy or a permanent refusal, the same request would fail again. So ask for
            # a full copy next time, and don't count the received bytes as progress.
            is_refused = isinstance(error, RefusedError) and not error.retryable
            needs_full = is_refused or isinstance(error, BadCopyError)
            has_progressed = not needs_full and self.transport.num_received > num_received_before
            return ev.FetchFailed(
                fragment, version, str(error), full=needs_full, has_progressed=has_progressed
            )
        if update.version < version:
            why = f"got version {update.version} instead of {version}"
            return ev.FetchFailed(fragment, version, why, full=False)
        if update.version == version and order.digest and update.digest != order.digest:
            return ev.FetchFailed(fragment, version, "its digest is wrong", full=True)
        return FetchedVersion(fragment, update, base)

    # ------------------------------------------------------------ version 0

    def read_own(self) -> None:
        """Start reading the weights that the script has loaded. If their digest equals that of
        version 0, the learner needn't download version 0.
        """
        self.transport.down.submit(lambda _: self._tell_driver(ev.OwnWeightsRead(self._read_own())))

    def _read_own(self) -> str:
        """Pass each fragment to the driver. Returns their digest, or "" if they are unusable."""
        digests = []
        for fragment in range(self._layout.num_fragments):
            try:
                files = self._copy_own_tiles(fragment)
            except (NotFiniteError, GivenUpError):
                return ""
            tile_digests = [tile_digest(file.body) for file in files]
            digests.append(version_digest(previous="", tiles=tile_digests))
            update = Update(
                version=0, digest=digests[-1], tiles=[TileUpdate(full=file) for file in files]
            )
            self._tell_driver(OwnFragment(fragment, update))
        return digest_of_weights(digests)

    def upload_initial(self, fragments: Sequence[int], reads_installed: bool) -> None:
        """Start uploading this model's weights as the run's version 0. Pass `reads_installed` if
        they were already installed as version 0, because the loop may have trained since.
        """

        def upload(connection: Connection) -> None:
            try:
                for fragment in fragments:
                    with suppress(GivenUpError):  # another learner was faster, or we are stopping
                        self._upload_initial(connection, fragment, reads_installed)
            except LinkError as error:
                self._tell_driver(ev.InitialUploaded(why_not=str(error)))
            else:
                self._tell_driver(ev.InitialUploaded())

        self.transport.up.submit(upload)

    def _upload_initial(self, connection: Connection, fragment: int, reads_installed: bool) -> None:
        """Upload a fragment, and retry until the syncer has it. Raises LinkError on a permanent
        error.
        """

        def is_wanted() -> bool:
            return fragment not in self.saved_fragments and not self._stopped.is_set()

        if not is_wanted():
            return
        try:
            bodies = [file.body for file in self._copy_own_tiles(fragment, reads_installed)]
        except NotFiniteError as error:
            # This is no LinkError, so it crashes the driver, and the user sees the message.
            raise SettingsError(
                f"{error}, so the run can't start with this model: initialise it. After "
                "model.to_empty(...), call reset_parameters() on each layer"
            ) from None
        no_pseudo_gradient = None  # which makes this an upload of version 0
        upload = TileUpload(self._layout, fragment, no_pseudo_gradient, lambda tile: bodies[tile])
        for attempt in count():
            try:
                self.transport.upload(connection, upload, is_wanted, again=attempt > 0)
                break
            except LinkError as error:
                if is_final(error):
                    raise
                log.warning("can't send fragment %d of the initial weights: %s", fragment, error)
                self._stopped.wait(INITIAL_RETRY_S)
