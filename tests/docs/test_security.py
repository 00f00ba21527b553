"""The limits that SECURITY.md states are those of the code. Other tests show that they work."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.launcher.node.tunnel import reverse_options
from atoll.launcher.working_folder import SEARCHED_BYTES
from atoll.learner.dataloader.sketching import MOST_SAMPLES
from atoll.syncer.allowance import MAX_CONNECTIONS
from atoll.syncer.api.accept import HANDSHAKE_S, SHOW_PASS_S
from atoll.syncer.api.new_connections import MAX_NEW, MAX_NEW_FOR_STRANGERS, MIN_NEW_PER_STRANGER
from atoll.syncer.merger.server import GUEST_DOWNLOADS
from atoll.tensors.frozen import SAMPLE_SIZE

TEXT = " ".join((Path(__file__).parents[2] / "SECURITY.md").read_text().split())


@pytest.mark.parametrize(
    "words",
    [
        f"hold a connection for more than {2 * HANDSHAKE_S + SHOW_PASS_S:g} s",
        f"still counts for {SHOW_PASS_S:g} s",
        f"up to {MAX_NEW} connections that haven't shown",
        f"share about {MAX_NEW_FOR_STRANGERS}, with at least {MIN_NEW_PER_STRANGER} each",
        f"{MAX_CONNECTIONS} connections to the syncer and {MAX_CONNECTIONS} in each lane",
        f"at most {GUEST_DOWNLOADS} files at a time",
        f"{SAMPLE_SIZE} of its tensor's values",
        f"a private key in its first {SEARCHED_BYTES // 1024} KB",
        f"about {MOST_SAMPLES} samples",
    ],
)
def test_limit_is_stated_as_in_the_code(words: str) -> None:
    assert words in TEXT


def test_relay_only_forwards_the_syncers_port() -> None:
    assert reverse_options(7)[1:] == ["-R", "127.0.0.1:7:127.0.0.1:7"]
