"""Runs the driver's uploads and downloads, in worker threads.

Each result or failure goes to the driver's inbox. These threads use neither the core nor the model:
to get the model's values, they order a `CutOperation` from the training thread, and wait for it. A
fragment is transferred as several files, called tiles. *Version 0* is the run's initial model,
which one of the learners uploads.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from atoll.common.links import BadCopyError, GivenUpError, LinkError, RefusedError, is_final
from atoll.common.links.transfer_threads import Connection
from atoll.common.links.transport import TileUpload, Transport
from atoll.common.store.log.chain import tile_digest, version_digest
from atoll.common.store.log.values import Arrivals
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient, digest_of_weights
from atoll.core.learner.state import NON_FINITE
from atoll.core.settings import SettingsError
from atoll.learner.distributed.operations import CutOperation, Operations
from atoll.learner.distributed.shard import NotFiniteError
from atoll.tensors.published import TileUpdate, Update, Version
from atoll.tensors.tile_files import TileFile

INITIAL_PAUSE_S = 1.0
POLL_S = 0.2

log = logging.getLogger("atoll.learner")


@dataclass(frozen=True, slots=True)
class FetchedVersion:
    """A version was downloaded and checked. `update` applies to `base`, or is a full copy if that
    is None.
    """

    fragment: int
    update: Update
    base: Version | None = None


@dataclass(frozen=True, slots=True)
class OwnFragment:
    """A fragment of the model's own weights, in the form of a downloaded version 0."""

    fragment: int
    update: Update


class Transfers:
    """Runs the driver's uploads and downloads, and passes the results to `tell`."""

    def __init__(
        self, transport: Transport, operations: Operations, tell: Callable[[object], None]
    ):
        self._operations, self._layout = operations, operations.model.layout
        self._tell = tell
        self._stopped = threading.Event()
        self._partial_downloads: dict[int, tuple[Version | None, Arrivals]] = {}
        """For each fragment whose download failed: its base version, and the tiles that did
        arrive.
        """
        self.saved_fragments: frozenset[int] = frozenset()
        """The fragments whose version 0 the syncer has. The driver keeps this up to date."""
        self.transport = transport

    def stop(self, limit_s: float) -> None:
        """Stop the threads."""
        self._stopped.set()
        self.transport.stop(limit_s)

    # ------------------------------------------------------------ pseudo-gradients

    def upload(self, pseudo_gradient: PseudoGradient, operation: CutOperation) -> None:
        """Send a pseudo-gradient, once it is encoded. If its operation is withdrawn, stop at the
        next tile.
        """
        again, operation.was_sent = operation.was_sent, True
        self.transport.up.submit(
            lambda connection: self._tell(
                self._upload(connection, pseudo_gradient, operation, again)
            )
        )

    def _upload(
        self,
        connection: Connection,
        pseudo_gradient: PseudoGradient,
        operation: CutOperation,
        again: bool,
    ) -> ev.Uploaded | ev.UploadFailed:
        try:
            payload = self.encoded(operation)
            upload = TileUpload(
                self._layout,
                pseudo_gradient.fragment,
                pseudo_gradient,
                lambda tile: payload[tile].body,
            )
            self.transport.upload(connection, upload, lambda: not operation.withdrawn, again)
        except NotFiniteError as error:
            return ev.UploadFailed(pseudo_gradient.id, f"not sent: {error}", True, NON_FINITE)
        except ValueError as error:  # a garbled answer, not a broken model
            return ev.UploadFailed(pseudo_gradient.id, f"not sent: {error}", False)
        except RefusedError as error:
            return ev.UploadFailed(pseudo_gradient.id, error.sentence, is_final(error), error.code)
        except LinkError as error:
            return ev.UploadFailed(pseudo_gradient.id, str(error), is_final(error))
        return ev.Uploaded(pseudo_gradient.id)

    def encoded(self, operation: CutOperation) -> list[TileFile]:
        """Wait for an operation's tiles. Raises NotFiniteError or GivenUpError."""
        while not wait([operation.files], POLL_S).done:
            if operation.withdrawn or self._stopped.is_set():
                raise GivenUpError("this pseudo-gradient isn't needed any more")
        return operation.files.result()

    def _own_files(self, fragment: int, of_shard: bool = False) -> list[TileFile]:
        """Copy a fragment's exact values from the model. With `of_shard`, copy the installed
        version instead, which doesn't have this site's training since then.
        """
        operation = CutOperation(fragment, of_shard=of_shard)
        self._operations.order(operation)
        files = self.encoded(operation)
        self.transport.up.note_progress()
        return [file if file.codec == "bf16" else TileFile.exact(file.values()) for file in files]

    # ------------------------------------------------------------ versions

    def fetch(self, order: fx.Fetch, base: Version | None, may_have_initial: bool) -> None:
        """Start downloading the version in `order`, or a newer one. `may_have_initial` says that
        training hasn't started, so the model may already hold version 0.
        """
        self.transport.down.submit(
            lambda connection: self._tell(self._fetch(connection, order, base, may_have_initial))
        )

    def _fetch(
        self, connection: Connection, order: fx.Fetch, base: Version | None, may_have_initial: bool
    ) -> FetchedVersion | ev.FetchFailed:
        fragment, version = order.fragment, order.version

        def own_files() -> Sequence[TileFile]:
            if may_have_initial:
                with suppress(NotFiniteError):
                    return self._own_files(fragment)
            return ()

        kept_base, kept = self._partial_downloads.pop(fragment, (None, {}))
        kept = kept if kept_base is base else {}
        received_before = self.transport.num_received
        try:
            found = self.transport.fetch(
                connection, self._layout, fragment, base, version, own_files, kept
            )
        except LinkError as error:
            self._partial_downloads[fragment] = base, kept
            is_bad = isinstance(error, BadCopyError)
            full = is_bad or (isinstance(error, RefusedError) and not error.retryable)
            # Receiving a bad copy isn't progress, because every retry would get the same bytes.
            has_progressed = not full and self.transport.num_received > received_before
            return ev.FetchFailed(fragment, version, str(error), full, has_progressed)
        if found.version < version:
            why = f"got version {found.version} instead of {version}"
            return ev.FetchFailed(fragment, version, why, False)
        if found.version == version and order.digest and found.digest != order.digest:
            return ev.FetchFailed(fragment, version, "its digest is wrong", True)
        return FetchedVersion(fragment, found, base)

    # ------------------------------------------------------------ version 0

    def read_own(self) -> None:
        """Start reading the model's initial weights, so that the core can compare them with version
        0.
        """
        self.transport.down.submit(lambda _: self._tell(ev.OwnWeightsRead(self._read_own())))

    def _read_own(self) -> str:
        """Pass each fragment to the driver. Returns their digest, or "" if they are unusable."""
        digests = []
        for fragment in range(self._layout.num_fragments):
            try:
                files = self._own_files(fragment)
            except (NotFiniteError, GivenUpError):
                return ""
            digests.append(version_digest("", [tile_digest(file.body) for file in files]))
            update = Update(0, digests[-1], [TileUpdate(file) for file in files])
            self._tell(OwnFragment(fragment, update))
        return digest_of_weights(digests)

    def upload_initial(self, fragments: Sequence[int], of_shard: bool) -> None:
        """Start uploading this model's weights as the run's version 0. For `of_shard`, see
        `_own_files`.
        """

        def upload(connection: Connection) -> None:
            try:
                for fragment in fragments:
                    with suppress(GivenUpError):  # another learner was faster
                        self._upload_initial(connection, fragment, of_shard)
            except LinkError as error:
                self._tell(ev.InitialUploaded(str(error)))
            else:
                self._tell(ev.InitialUploaded())

        self.transport.up.submit(upload)

    def _upload_initial(self, connection: Connection, fragment: int, of_shard: bool) -> None:
        """Upload a fragment, and retry until the syncer has it. Raises LinkError on a permanent
        error.
        """

        def is_wanted() -> bool:
            return fragment not in self.saved_fragments and not self._stopped.is_set()

        if not is_wanted():
            return
        try:
            bodies = [file.body for file in self._own_files(fragment, of_shard)]
        except NotFiniteError as error:
            raise SettingsError(
                f"{error}, so the run can't start with this model: initialise it. After "
                "model.to_empty(...), call reset_parameters() on each layer"
            ) from None
        upload = TileUpload(self._layout, fragment, None, bodies.__getitem__)
        for attempt in count():
            try:
                self.transport.upload(connection, upload, is_wanted, again=attempt > 0)
                break
            except LinkError as error:
                if is_final(error):
                    raise
                log.warning("can't send fragment %d of the initial weights: %s", fragment, error)
                self._stopped.wait(INITIAL_PAUSE_S)
