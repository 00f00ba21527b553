"""Frames: valid messages decode exactly, and everything else raises WireError."""

from __future__ import annotations

import json
from dataclasses import MISSING, fields, replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.common.protocol import WireError
from atoll.common.protocol.constants import LEARNER_FRAME_BYTES, PROTOCOL, check_protocol
from atoll.common.protocol.frames import decode, encode
from atoll.core import messages as msg
from atoll.core.batch_slices import BatchSlice
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.messages import LearnerReport, News
from atoll.core.scaling import Scaling
from common.protocol.samples import of_class

PSEUDO_GRADIENT = PseudoGradient(PseudoGradientId("lab", 3, 17), 2, 1, 100, 900, 8, 4, 40)
ASKS = LearnerReport("lab", "host:12", "abc", 1)
STANDS = LearnerReport(
    "lab",
    "host:12",
    "abc",
    number=99,
    incarnation=3,
    epoch=2,
    heard=40,
    step=41,
    tokens=920,
    step_s=0.25,
    metrics={"loss": 5.5, "rewards/mean": -1.0},
    busy="evaluation",
    troubles=("lossy",),
    sending=(PSEUDO_GRADIENT,),
    sent=(PSEUDO_GRADIENT, PSEUDO_GRADIENT),
    ahead=2,
    lease=7,
    leaving="the loop is over",
)
TOLD = News(
    epoch=2,
    number=41,
    learner="lab",
    process="host:12",
    incarnation=3,
    phase="training",
    run=msg.RunProgress(merged=1000, budget=10_000, leases=(msg.Granted(7, 30, 10),)),
    fragments=(msg.FragmentNews(5, 3, "d" * 64, 17, 3, 9, 2), msg.FragmentNews(0, 0, "e")),
    fates=(msg.Fate(17, 5, "stale", "its base is old"),),
)
REFUSED = News(2, 41, "lab", "host:12", 0, "training", "another layout", refused="layout")
EXAMPLES = [ASKS, STANDS, TOLD, REFUSED]
DEFAULTS = {
    LearnerReport: LearnerReport("a", "b", "c", 1),
    News: News(1, 1, "a", "b", 1, "training"),
}


def refused(frame: str | bytes, kind: Any = LearnerReport, limit: int = LEARNER_FRAME_BYTES) -> str:
    with pytest.raises(WireError) as caught:
        decode(frame, kind, limit)
    assert caught.value.sentence
    return caught.value.code


def with_field(message: object, name: str, value: Any) -> str:
    return json.dumps({**json.loads(encode(message)), name: value})  # type: ignore[arg-type]


@pytest.mark.parametrize("message", EXAMPLES, ids=range(4))
def test_message_decodes_to_the_same(message: Any) -> None:
    frame, kind = encode(message), type(message)
    assert decode(frame, kind) == decode(frame.encode(), kind) == message
    assert hash(decode(frame, kind)) == hash(message)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [LearnerReport, News])
def test_random_message_decodes_to_the_same_or_is_refused(kind: Any) -> None:
    @settings(max_examples=150)
    @given(of_class(kind))
    def check(message: Any) -> None:
        try:
            found = decode(encode(message), kind)
        except WireError:
            return
        assert found == message

    check()


def test_messages_of_the_other_side_are_refused() -> None:
    assert refused(encode(TOLD), LearnerReport) == "malformed"
    assert refused(encode(STANDS), News) == "malformed"


@pytest.mark.parametrize(
    "frame",
    [
        "",
        "{",
        "{}}",
        b'{"learner":"\xff"}',
        '{"learner":"\ud800"}',
        "[" * 200_000,
        '{"epoch":NaN}',
        '{"sent":' + "[" * 200_000,
    ],
    ids=range(8),
)
def test_invalid_json_is_malformed(frame: str | bytes) -> None:
    assert refused(frame) == "malformed"


def test_json_without_an_object_is_refused() -> None:
    for frame in ("null", "[]", "5", '"LearnerReport"'):
        assert refused(frame) == "malformed"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("learner", ""),
        ("learner", "a" * 65),
        ("learner", "a\n"),
        ("learner", "ä"),
        ("learner", "a/b"),
        ("learner", None),
        ("incarnation", -1),
        ("incarnation", 1.5),
        ("incarnation", True),
        ("incarnation", "3"),
        ("incarnation", 1 << 53),
        ("incarnation", 10**400),
        ("step_s", -0.1),
        ("step_s", "inf"),
        ("step_s", None),
        ("step_s", 1e300),
        ("lease", -1),
        ("troubles", ["a b"]),
    ],
)
def test_a_standing_with_an_impossible_field_is_refused(name: str, value: Any) -> None:
    assert refused(with_field(STANDS, name, value)) == "malformed"


@pytest.mark.parametrize("number", ["1e999", "-1e999", "NaN", "Infinity", "-0.5", "1" * 5000])
def test_numbers_that_are_not_finite_are_refused(number: str) -> None:
    frame = encode(STANDS).replace("0.25", number)
    assert refused(frame) == "malformed"


@pytest.mark.parametrize("message", EXAMPLES, ids=range(4))
def test_unknown_fields_are_ignored_and_missing_ones_get_defaults(message: Any) -> None:
    table, kind = json.loads(encode(message)), type(message)
    assert decode(with_field(message, "surplus", 1), kind) == message
    for each in fields(message):
        less = json.dumps({key: value for key, value in table.items() if key != each.name})
        if each.default is MISSING and each.default_factory is MISSING:
            assert refused(less, kind) == "malformed"
        else:
            default = getattr(DEFAULTS[kind], each.name)
            assert decode(less, kind) == replace(message, **{each.name: default})


def test_nested_fields_have_limits_too() -> None:
    pseudo_gradient = json.loads(encode(STANDS))["sending"][0]
    for name, value in (("base", -1), ("steps", 1.0), ("id", "lab.3.17")):
        assert (
            refused(with_field(STANDS, "sending", [{**pseudo_gradient, name: value}]))
            == "malformed"
        )


@pytest.mark.parametrize(
    "wrong",
    [
        {"merged": -1},
        {"scaling": Scaling(rate_factor=1e6)},
        {"part": BatchSlice(0.0, 2.0)},
        {"leases": (msg.Granted(7, -1, 10),)},
    ],
    ids=str,
)
def test_fields_of_named_tuples_have_limits_too(wrong: dict[str, Any]) -> None:
    assert refused(encode(replace(TOLD, run=TOLD.run._replace(**wrong))), News) == "malformed"


def test_sizes_are_limited() -> None:
    frame = encode(ASKS)
    assert refused(frame, limit=len(frame) - 1) == "too_large"
    assert decode(frame, LearnerReport, limit_bytes=len(frame))
    wide = encode(replace(ASKS, leaving="€" * 100))
    assert refused(wide, limit=len(wide)) == "too_large"
    many = encode(replace(ASKS, troubles=("x",) * 70_000))
    assert refused(many) == "malformed"


def test_long_text_is_shortened_when_sent() -> None:
    again = decode(encode(replace(REFUSED, why="why " * 2000)), News)
    assert again.why.startswith("why why") and again.why.endswith("…")
    assert len(again.why) == 2000


def test_infinite_times_are_not_sent() -> None:
    for step_s in (float("inf"), float("-inf"), float("nan")):
        with pytest.raises(WireError):
            encode(replace(STANDS, step_s=step_s))
    with pytest.raises(WireError):
        encode(replace(STANDS, leaving="\ud800"))


def test_errors_show_no_control_characters() -> None:
    with pytest.raises(WireError) as caught:
        decode('{"\\u001b[2J":1}', LearnerReport)
    assert caught.value.sentence.isprintable()


@given(st.binary(max_size=200) | st.text(max_size=200))
def test_random_bytes_raise_only_wire_errors(frame: str | bytes) -> None:
    with pytest.raises(WireError):
        decode(frame, LearnerReport)


@pytest.mark.slow
@settings(max_examples=400)
@given(
    st.sampled_from(EXAMPLES),
    st.lists(st.tuples(st.integers(0, 900), st.integers(0, 2), st.integers(0, 255)), max_size=6),
)
def test_mutated_frames_raise_only_wire_errors(message: Any, changes: list[Any]) -> None:
    frame = bytearray(encode(message).encode())
    for at, how, byte in changes:
        at %= len(frame)
        if how == 0:
            frame[at] = byte
        elif how == 1:
            frame.insert(at, byte)
        elif len(frame) > 1:
            del frame[at]
    try:
        found = decode(bytes(frame), type(message))
    except WireError:
        return
    assert type(found) is type(message)


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.sampled_from(EXAMPLES),
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner),
        max_leaves=6,
    ),
    st.integers(0, 20),
)
def test_any_value_in_any_field_raises_only_wire_errors(
    message: Any, value: Any, index: int
) -> None:
    table = json.loads(encode(message))
    table[sorted(table)[index % len(table)]] = value
    try:
        decode(json.dumps(table), type(message))
    except WireError:
        pass


def test_another_protocol_version_is_refused_with_both_named() -> None:
    check_protocol(str(PROTOCOL))
    for said in ("1", "", "1.0", None, "\x1b" * 99):
        with pytest.raises(WireError, match=f"protocol {PROTOCOL}") as caught:
            check_protocol(said)
        assert caught.value.sentence.isprintable()
