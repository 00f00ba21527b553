"""Whatever another machine answers, the door returns a harmless value or raises EngineError."""

from __future__ import annotations

import ipaddress
import json
import os
import re
from contextlib import suppress
from typing import Any

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_to, text_of
from atoll.common.protocol.passes import new_secret
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.engines import answers
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import Part

PIECES = ("/", "..", ".", "\n", "\0", " ", "|", "-", "a", "1", "\x1b[2J", "\x9b", "$(x)", "{", "é")
texts = st.lists(st.sampled_from(PIECES) | st.text(max_size=3), max_size=8).map("".join)
numbers = st.sampled_from(["7", "7.5", "-1", "nan", "1e99", "9" * 5000, ""])
values = st.recursive(
    st.none() | st.integers() | texts,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(texts, inner, max_size=2),
    max_leaves=3,
)
SECRET = new_secret()
INVITE = invite_to("reef", [Address("127.0.0.1", 1)], "", SECRET)
FILES = {"run.invite": text_of(INVITE).decode(), "keys/secret": SECRET.reveal()}
SYNCER = msgspec.json.encode(Part("reef", SiteTable(), run_id=INVITE.run_id, files=FILES))


@given(st.lists(st.tuples(st.just("7") | numbers, st.just("7") | numbers, texts), max_size=3))
@example([("7", "7", "/etc/passwd")])
@example([("7", "7", "a/../../b")])
def test_listed_files_stay_below_their_folder(rows: list[tuple[str, str, str]]) -> None:
    listing = "".join(" ".join(row) + "\0" for row in rows).encode()
    with suppress(EngineError):
        for file in answers.files_in(listing):
            assert os.path.normpath("/out" / file.path).startswith("/out/")
            assert 0 <= file.num_bytes < 2**63 and abs(file.modified_s) < 2**63
    with suppress(EngineError):
        for left in answers.leftovers_in(listing):
            assert not re.search("[\x1b\x9b]", left.folder)


@pytest.mark.slow
@given(st.lists(st.tuples(st.just("a") | texts, texts, texts, values.map(json.dumps) | texts)))
@example([("a", "", "", '{"x":' + "[" * 100_000)])
def test_parts_have_names_of_sites_and_plain_stamps(rows: list[tuple[str, ...]]) -> None:
    with suppress(EngineError):
        said = answers.folders_in("".join(f"{field}\0" for row in rows for field in row))
        for name, state in answers.checked_states(said).items():
            assert re.fullmatch(r"\w[\w-]*", name, re.ASCII)
            assert re.fullmatch(r"[0-9a-f-]*", state.stamp)


@given(st.data())
def test_syncer_with_any_field_changed_is_still_this_runs(data: st.DataObject) -> None:
    part: dict[str, Any] = json.loads(SYNCER)
    table = data.draw(st.sampled_from([part, part["table"], part["files"]]))
    table[data.draw(st.sampled_from(sorted(table)))] = data.draw(values)
    with suppress(EngineError):
        found = answers.syncer_in(json.dumps(part).encode(), "reef")
        assert (found.run, found.name) == ("reef", "syncer")
        assert answers.operators_invite(found).run_id == found.run_id == INVITE.run_id


@given(st.binary() | texts.map(str.encode))
def test_rubbish_is_no_syncer(raw: bytes) -> None:
    assert answers.syncer_in(SYNCER, "reef").is_syncer
    with pytest.raises(EngineError):
        answers.syncer_in(raw, "reef")


@given(texts)
@example("1 2 -oProxyCommand=x 22")
@example("1 2 fe80::1%-x 22")
def test_address_and_keys_that_go_to_other_sites_are_only_that(said: str) -> None:
    with suppress(EngineError):
        assert "%" not in str(ipaddress.ip_address(answers.server_in(said)[0]))
    keys = answers.host_keys_in(f"@cert-authority * ssh-rsa AAAA\nssh-ed25519 BBBB {said}")
    assert keys == {"ssh-ed25519 BBBB"}
    with pytest.raises(EngineError):
        answers.digests_in(said, 1)
