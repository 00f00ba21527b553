"""Before joining: gets the run's settings from the syncer, and sends or compares the model's layout
(its tensors, and how they are divided into fragments).

These requests block the thread that called `join`, until its deadline. Temporary errors are retried
with backoff; all others are raised immediately. Unknown settings are ignored, because a release
that adds an essential setting also changes `PROTOCOL`.
"""

from __future__ import annotations

import json
import logging
import random
import time
from dataclasses import dataclass, field, replace
from typing import Annotated, Any

import msgspec

from atoll.common.links import LinkBrokenError, LinkError, RefusedError
from atoll.common.links.bulk_connection import Request
from atoll.common.links.choice import transport_for
from atoll.common.links.endpoint import Endpoint
from atoll.common.links.transport import decoded
from atoll.common.protocol import WireError, site
from atoll.common.protocol.constants import LAYOUT, MODEL_FILES, SETTINGS
from atoll.common.protocol.model_files import ModelFiles, model_files_in
from atoll.core import problems
from atoll.core.backoff import next_pause_s
from atoll.core.explain import explain
from atoll.core.job import RunRules
from atoll.core.settings import JobSettings, ProtocolSettings, SettingsError, StartSetting
from atoll.tensors import Layout, first_difference
from atoll.tensors.settings import Codec
from atoll.tensors.tiles import TILE_NUMEL

FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 5.0
OTHER_INVITE = (
    "this invite is for another run, perhaps an earlier one with the same name: copy run.invite "
    "again from the syncer's folder"
)

log = logging.getLogger("atoll.learner")
Count = Annotated[int, msgspec.Meta(ge=0)]


class FirstContact:
    """A connection for the short requests before joining. They are retried until `until_s`."""

    def __init__(self, endpoint: Endpoint, until_s: float):
        self.endpoint = endpoint
        self.until_s = until_s
        self._transport = transport_for(endpoint)
        self._connection = self._transport.connect()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
        self._transport.close()

    def terms(self) -> RunTerms:
        """The run's settings."""
        return terms_from(decoded(self._ask("GET", SETTINGS), dict))

    def layout(self) -> Layout | None:
        """The run's layout; None until the first learner has sent one."""
        try:
            plain = decoded(self._ask("GET", LAYOUT), dict)
        except RefusedError as refused:
            if refused.status == 404 and refused.code == "no_layout":
                return None
            raise
        try:
            return Layout.from_dict(plain)
        except ValueError as error:
            raise LinkError(f"can't read the run's layout: {error}", retryable=False) from error

    def agree(self, mine: Layout) -> Layout:
        """Send our layout if the run has none, or else compare them. Returns the run's layout.

        A layout that doesn't match is sent anyway, so that the syncer can report the mismatch too.
        """
        theirs = self.layout()
        if theirs is None or theirs.fingerprint() != mine.comparable_to(theirs).fingerprint():
            try:
                self._ask("PUT", LAYOUT, json.dumps(mine.to_dict()).encode())
            except RefusedError as refused:
                # A conflict (409) means that the run has another layout, which is compared below.
                if refused.status != 409 or self.layout() is None:
                    raise
            # Another site may have been just ahead of us, with its base model in another dtype.
            theirs = theirs or self.layout() or mine
        difference = first_difference(mine.comparable_to(theirs), theirs)
        if difference:
            text = explain(problems.ModelMismatch(difference), site.audience())
            raise LinkError(text, retryable=False)
        return theirs

    def send_model_files(self, files: ModelFiles) -> None:
        """Send the files needed to export the model. The syncer keeps the first set it receives.

        They are sent even if they don't match the run, so that the syncer can report the mismatch.
        """
        self._ask("PUT", MODEL_FILES, msgspec.json.encode(files))

    def model_files(self) -> ModelFiles:
        """The model's files, as a learner sent them."""
        try:
            return model_files_in(self._ask("GET", MODEL_FILES))
        except WireError as error:
            text = f"can't read the model's files: {error.sentence}"
            raise LinkError(text, retryable=False) from error

    def _ask(self, method: str, what: str, body: bytes = b"") -> bytes:
        """Send a request, retrying if necessary, and return the response body."""
        request = Request(method, self.endpoint.path(what), body)
        pause_s = FIRST_PAUSE_S
        last_error = ""  # only warn when the error changes
        while True:
            try:
                return self._connection.ask(request)
            except (LinkBrokenError, RefusedError) as error:
                if not error.retryable:
                    raise
                left_s = self.until_s - time.monotonic()
                if left_s <= 0:
                    raise
                if str(error) != last_error:
                    last_error = str(error)
                    self._warn_of_waiting(error, left_s)
            time.sleep(min(left_s, pause_s * random.uniform(0.5, 1.5)))
            pause_s = next_pause_s(pause_s, FIRST_PAUSE_S, LONGEST_PAUSE_S)

    def _warn_of_waiting(self, error: LinkError, left_s: float) -> None:
        until = time.strftime("%H:%M:%S", time.localtime(time.time() + left_s))
        why = str(error)
        if isinstance(error, LinkBrokenError) and not self.endpoint.store:  # add network advice
            why = explain(problems.SyncerUnreachable(why), site.audience())
        log.warning("waiting for the syncer until %s: %s", until, why)


@dataclass(frozen=True, slots=True)
class RunTerms:
    """The run's settings, the same for every learner."""

    protocol: ProtocolSettings
    uplink: Codec = "bf16"
    """How uploaded changes are encoded. Downloaded files name their own codec."""
    tile_numel: int = TILE_NUMEL
    """The most values in one of the files in which a fragment is transferred."""
    seed: Count = 0
    dataset_items: Count = 0
    """How many samples or streams the run file says that the sites share; 0 if it doesn't say."""
    has_own_data: bool = False
    """Whether the run file says that no two sites read the same data."""
    conventions: dict[str, str] | None = None
    """The run's `ModelFiles.conventions`. None if no learner has sent such files."""
    layout: str = ""
    """The fingerprint of the run's layout; empty until a learner has sent one."""
    start: StartSetting = "auto"
    """Whether the run starts from a new or a pretrained model; "auto" lets Atoll detect that."""
    done_before: float = 0.0
    """Above 0 if this run starts from the model of an earlier run. See `RunSettings`."""
    is_factor_fixed: bool = False
    """Whether the run file sets the learning-rate factor. If so, no ceiling applies
    (`scaled_steps.py`).
    """
    divide_batch: bool = True
    """Whether Atoll may divide a job's batch among the sites."""
    has_length: bool = True
    """Whether the run file has a budget. Otherwise the sites' jobs set the length."""
    is_guest: bool = False
    """Whether this site has joined with a guest's invite, which the run trusts less."""
    checksum_key: str = field(default="", repr=False)
    """The secret for checksums of the model's inputs (`adapter/inputs.py`). Empty for guests."""
    job: JobSettings = field(default_factory=JobSettings)
    """The user's corrections to what Atoll guesses about a site's training."""

    @property
    def rules(self) -> RunRules:
        """The settings that `assign` needs."""
        return RunRules(self.protocol.M, self.divide_batch, self.has_length, self.is_guest)

    def for_model(self, numel: int) -> RunTerms:
        """Return these settings with the number of fragments, P, chosen for a model of `numel`
        values. If the run already has a layout, P is fixed.
        """
        return self if self.layout else replace(self, protocol=self.protocol.for_model(numel))


msgspec.json.Decoder(RunTerms)  # msgspec may crash if two threads race to first use a class


def terms_from(plain: Any) -> RunTerms:
    """Read the syncer's settings. Raises LinkError if this version can't follow them."""
    try:
        return msgspec.convert(plain, RunTerms)
    except (msgspec.ValidationError, SettingsError) as error:
        raise LinkError(
            f"can't use the syncer's settings ({error}): install the same version of Atoll on both "
            "sides",
            retryable=False,
        ) from error
