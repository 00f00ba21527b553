"""Events, effects, messages and states can be packed and unpacked without loss."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from atoll.common.protocol.records import RECORDS, RecordError, pack, unpack
from atoll.core.effects import Merge, MergeTerm
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.learner.core import LearnerCore
from atoll.core.messages import LearnerReport
from atoll.core.method.quorum import Round
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.core import SyncerCore
from common.protocol.samples import of_class

PSEUDO_GRADIENT = PseudoGradient(PseudoGradientId("lab", 3, 17), 2, 1, 100, 900, 8, 4, 40)


def sentences(record: object) -> bytes:
    """The sentences of reasons. `==` only compares their codes."""
    return pack(record)[1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(RECORDS))
def test_every_record_decodes_to_the_same(kind: str) -> None:
    @settings(max_examples=12, suppress_health_check=list(HealthCheck))
    @given(of_class(RECORDS[kind]))
    def check(record: Any) -> None:
        again = unpack(*pack(record))
        assert again == record
        assert type(again) is type(record)
        assert sentences(again) == sentences(record)

    check()


def test_state_with_a_round_and_infinities_decodes_to_the_same() -> None:
    state = SyncerCore(ProtocolSettings(P=3, H=6), RunSettings("run", "layout", 5)).snapshot()
    state.roster.heap = [(1.5, "lab"), (float("inf"), "edge")]
    state.fragments[0].round = Round(
        3, 1.0, float("inf"), 0.5, 1.0, arrived={"lab": PSEUDO_GRADIENT}
    )
    part = MergeTerm(PSEUDO_GRADIENT, 0.1 + 0.2, 1 / 3)
    reason = Reason("all_in", "all in")
    state.fragments[1].merge = Merge(1, 2, 4, (part,), 800, reason)
    again = unpack(*pack(state))
    assert again == state
    assert type(again.roster.heap[0]) is tuple
    assert again.fragments[1].merge.terms[0].weight == 0.1 + 0.2


def test_core_restored_from_a_record_has_the_same_state() -> None:
    core = LearnerCore(ProtocolSettings(), "lab", "layout")
    kept = LearnerCore.restore(ProtocolSettings(), "layout", unpack(*pack(core.snapshot())))
    assert kept.state == core.state


def test_a_field_with_a_default_may_be_missing() -> None:
    stands = {"learner": "lab", "process": "p", "layout": "l", "number": 7, "sent": []}
    assert unpack("LearnerReport", msgspec.msgpack.encode(stands)) == LearnerReport(
        "lab", "p", "l", 7
    )


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("Nothing", {}),
        ("LearnerReport", {}),
        ("LearnerReport", {"learner": "lab", "process": "p", "layout": "l", "number": "7"}),
        ("Say", {"message": {}, "reason": {"code": "x"}}),
    ],
)
def test_other_objects_are_refused(kind: str, value: Any) -> None:
    with pytest.raises(RecordError):
        unpack(kind, msgspec.msgpack.encode(value))


@given(kind=st.sampled_from(sorted(RECORDS)), data=st.binary(max_size=60))
def test_garbage_only_raises_record_errors(kind: str, data: bytes) -> None:
    try:
        unpack(kind, data)
    except RecordError:
        pass


def test_only_records_can_be_packed() -> None:
    with pytest.raises(RecordError, match="not a record"):
        pack(object())
