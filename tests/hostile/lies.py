"""What a hostile machine or store does between two of the user's commands.

Random bytes would never pass a parser. So most lies change one value of a real record, and the liar
signs the result with whatever keys it has.
"""

from __future__ import annotations

import base64
import json
import tomllib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import tomli_w
from hypothesis import strategies as st

from atoll.common.protocol import AccessError, passes
from atoll.common.protocol.invite import invite_in, invite_to, text_of
from hostile.machines import Machine
from hostile.oracle import MARK

ROOT = "<root>"
"""Stands for the test's folder, which has the laptops, a `website` and an `other-store`."""
PLACES = ["ssh://other", "ssh://a,other", "ssh://a,b", "ssh://b", "ssh://c", "here", "ray://other"]
PLACES += ["slurm://other/gpu", "slurm:///gpu", "k8s://other", "sky://aws", "ssh other -J other"]
PLACES += [f"ssh://-oProxyCommand={MARK}"]
PATHS = [f"{ROOT}/website", "../../../../../../website", "../website", "..", "", "syncer", "b", "x"]
STORES = [f"{ROOT}/other-store/syncer-test", "s3://other/syncer-test", "", "../website"]
TEXTS = [MARK, f"'; {MARK}; '", "other:8443", "\x1b[2J\x9b", "[/bold]", "\0", "\n", "é" * 70_000]
NUMBERS = [0, -1, 1, 22, 2**63, 10**400, 1e308, -1e308, 0.5]
DELETED = object()
values = st.sampled_from([*PLACES, *PATHS, *STORES, *TEXTS, *NUMBERS, None, [], {}, [[]], DELETED])
FUNCTIONS = ["list_ssh_parts", "print_run_copies", "print_part_json", "print_log", "list_new_files"]
FUNCTIONS += ["list_files_that_are_no_results", "print_if_not_empty", "print_digests", "echo"]
FUNCTIONS += ["print_contents", "print_host_keys", "delete_part", "prepare_part", "start_part"]
Edit = Callable[[bytes], bytes]


class Named(NamedTuple):
    """An edit of a file or an answer, which hypothesis can print."""

    function: Callable[..., bytes]
    arguments: tuple[Any, ...]

    def __call__(self, raw: bytes) -> bytes:
        return self.function(raw, *self.arguments)

    def __repr__(self) -> str:
        return f"{self.function.__name__}{ascii(self.arguments)[:200]}"


def edits(function: Callable[..., bytes], *arguments: st.SearchStrategy[Any]) -> Any:
    return st.builds(Named, st.just(function), st.tuples(*arguments))


# ---------------------------------------------------------------- any file or answer


class Nested(NamedTuple):
    """JSON or TOML inside a string, as an invite is inside a copy."""

    dump: Callable[[Any], str]
    tree: Any


def _opened(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _opened(each) for key, each in value.items()}
    if isinstance(value, list):
        return [*map(_opened, value)]
    for load, dump in ((json.loads, json.dumps), (tomllib.loads, tomli_w.dumps)):
        with suppress(ValueError, TypeError):
            if (tree := load(value)) and isinstance(tree, dict):
                return Nested(dump, _opened(tree))
    return value


def _closed(value: Any) -> Any:
    if isinstance(value, Nested):
        with suppress(TypeError):  # TOML has no null
            return value.dump(_closed(value.tree))
        return "broken"
    if isinstance(value, dict):
        return {key: _closed(each) for key, each in value.items() if each is not DELETED}
    if isinstance(value, list):
        return [_closed(each) for each in value if each is not DELETED]
    return value


def _slots(tree: Any) -> Iterator[tuple[Any, Any]]:
    tree = tree.tree if isinstance(tree, Nested) else tree
    if isinstance(tree, dict | list):
        for key in list(tree) if isinstance(tree, dict) else range(len(tree)):
            yield tree, key
            yield from _slots(tree[key])


def _edited(raw: bytes, change: Callable[[list[tuple[Any, Any]]], object]) -> bytes:
    try:
        tree = _opened(json.loads(raw))
    except (ValueError, RecursionError):
        return raw
    change([*_slots(tree)])
    return json.dumps(_closed(tree)).encode()


def any_value(raw: bytes, number: int, value: Any, is_key: bool) -> bytes:
    """Replace any one value, or a key."""

    def change(slots: list[tuple[Any, Any]]) -> None:
        for table, key in slots[number % max(1, len(slots)) :][:1]:
            if is_key and isinstance(table, dict) and isinstance(value, str):
                table[value] = table.pop(key)
            else:
                table[key] = value

    return _edited(raw, change)


def every(raw: bytes, name: str, value: Any) -> bytes:
    """Set each value with this key."""
    return _edited(raw, lambda slots: [t.update({k: value}) for t, k in slots if k == name])


def another_part(raw: bytes, name: str, place: str, replaces: bool) -> bytes:
    def change(slots: list[tuple[Any, Any]]) -> None:
        for table, key in slots:
            if key == "parts" and isinstance(table[key], list):
                others = [each for each in table[key] if not replaces or each != table[key][0]]
                table[key] = [*others, ["syncer" if replaces else name, place]]
            elif key == "places" and isinstance(table[key], list):
                table[key].append(place)

    return _edited(raw, change)


def cut_off(raw: bytes, number: int) -> bytes:
    return raw[: number % (len(raw) + 1)]


def instead(_: bytes, text: str, times: int) -> bytes:
    return text.encode() * times


def with_row(raw: bytes, name: str, template: str) -> bytes:
    """Add a part to a list of parts, or a file to a list of files."""
    return raw + template.replace("NAME", name).encode()


numbers, names = st.integers(0, 600), st.sampled_from(PATHS + TEXTS)
ROWS = ["NAME\0\0running\0{}\0", "2 7 NAME\0", "2 7 work/NAME\0", "9999999999999 7 NAME\0"]
ROWS += ["2 -99999999999 learners/b/b.0.model/NAME\0", "NAME\0002 7 NAME\0"]
damages = st.one_of(
    edits(any_value, numbers, values, st.booleans()),
    edits(cut_off, numbers),
    edits(instead, st.sampled_from(["", "[", '{"a":', MARK, "\0"]), st.sampled_from([1, 200_000])),
)
commands = st.sampled_from(["setup", "command", "folder", "notify", "ray", "standby", "host"])
aimed = st.one_of(
    edits(another_part, names, st.sampled_from(PLACES), st.booleans()),
    edits(another_part, st.sampled_from(PATHS[:2]), st.just("here"), st.just(False)),
    edits(another_part, st.just("x"), st.sampled_from(PLACES[:2]), st.booleans()),
    *(edits(every, st.just("addresses"), st.just([each])) for each in ("other:8443", "10.1.1.1:1")),
    edits(every, st.just("store"), st.sampled_from(STORES)),
    edits(every, st.sampled_from(["on", "syncer_place"]), st.sampled_from(PLACES)),
    edits(every, commands, st.sampled_from([MARK, *PATHS])),
    edits(every, st.just("site_passes"), st.builds(lambda name: {name: "x"}, names)),
    edits(every, st.just("revoked"), st.builds(lambda name: [name], names)),
)


# ---------------------------------------------------------------- the moves


def _signed(raw: bytes, secret_text: str, claims_rescue: bool) -> bytes:
    """Raise a copy's revision, and sign it. Without the run's secret, that is a forgery."""

    def text(value: bytes) -> str:
        return base64.b64encode(value).decode()

    with suppress(ValueError, TypeError, KeyError, AttributeError, RecursionError, AccessError):
        copy, secret = json.loads(raw), passes.Secret(secret_text)
        if claims_rescue:
            old, secret = secret, passes.Secret(f"{len(copy['rescues']):043}")
            signature = passes.sign(old, passes.public_key(secret))
            copy["rescues"].append({"key": copy["key"], "signature": text(signature)})
            copy["key"], records = text(passes.public_key(secret)), copy["records"]
            was = invite_in(records["invite"].encode(), Path())
            invite = invite_to(was.run, was.addresses, was.ca_pem, secret, was.store)
            records |= {"secret": secret.reveal(), "invite": text_of(invite).decode()}
            records["site_passes"] = {}
        copy["revision"] += 1
        keys = [*(rescue["key"] for rescue in copy["rescues"]), copy["key"]]
        signed = msgspec.json.encode([keys, copy["revision"], copy["syncer_place"]])
        return json.dumps(copy | {"signature": text(passes.sign(secret, signed))}).encode()
    return raw


class RewriteCopies(NamedTuple):
    edits: list[Edit]
    claims_rescue: bool
    hides_part: bool
    """Whether `part.json` goes too, so that the copy is all that a laptop learns."""

    def play(self, machine: Machine, root: Path, model_copy: bytes) -> None:
        """`model_copy` has records without the secret, for a site to build on."""
        for files in machine.parts.values():
            raw, secret = files.get("run.json", b""), "f" * 43
            with suppress(ValueError, TypeError, KeyError, RecursionError):
                records = json.loads(raw)["records"]
                secret = records["secret"] if records else secret
                raw = raw if records or not self.claims_rescue else model_copy
            for edit in self.edits:
                raw = _at(edit(raw), root)
            files["run.json"] = _signed(raw, secret, self.claims_rescue)
            if self.hides_part:
                files.pop("part.json", None)


class RewriteFiles(NamedTuple):
    suffix: str
    edit: Edit | None
    """None deletes the files."""

    def play(self, machine: Machine, root: Path, _: bytes) -> None:
        for files in machine.parts.values():
            for path in [path for path in files if self.suffix in path]:
                raw = files.pop(path)
                if self.edit:
                    files[path] = _at(self.edit(raw), root)


class RewriteAnswers(NamedTuple):
    function: str
    edits: list[Edit | None]

    def play(self, machine: Machine, root: Path, _: bytes) -> None:
        def rooted(edit: Edit) -> Edit:
            return lambda raw: _at(edit(raw), root)

        lies = [edit and rooted(edit) for edit in self.edits]
        machine.lies[self.function], machine.num_calls[self.function] = lies, 0


def _at(raw: bytes, root: Path) -> bytes:
    return raw.replace(ROOT.encode(), bytes(root))


def _successive(strategy: Any) -> Any:
    return st.lists(strategy | st.none(), min_size=1, max_size=3)


IN_STORE = ["run.invite", "run-id", "doc/status", "doc/history", "doc/model-files", "log/", "f/0"]
in_store = st.builds(RewriteFiles, st.sampled_from(IN_STORE), aimed | damages | st.none())
flags = st.booleans()
one_false_field = st.builds(
    RewriteCopies, st.tuples(aimed).map(list), st.just(False), st.just(True)
)
anything = st.one_of(
    st.builds(RewriteCopies, st.lists(aimed, max_size=2), flags, flags),
    st.builds(RewriteCopies, st.lists(aimed | damages, min_size=1, max_size=2), flags, flags),
    st.builds(RewriteFiles, st.just("part.json"), aimed | damages | st.none()),
    st.builds(
        RewriteFiles,
        st.sampled_from(["run.json", "state.json", "stamp", "log", *IN_STORE[2:]]),
        damages | st.none(),
    ),
    st.builds(RewriteAnswers, st.just("status"), _successive(damages)),
    st.builds(
        RewriteAnswers,
        st.sampled_from(FUNCTIONS),
        _successive(damages | edits(with_row, names, st.sampled_from(ROWS))),
    ),
)
on_machine = flags.flatmap(lambda is_subtle: one_false_field if is_subtle else anything)
"""Half of the lies are subtle: a copy rarely passes the checks if it has two false fields, or if
`part.json` contradicts it."""
