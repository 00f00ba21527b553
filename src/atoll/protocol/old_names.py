"""Reads what Atoll 0.5 and earlier have stored, in which some fields had other names.

The type says which keys are fields. So a site or a figure that happens to have an old name keeps
it.
"""

from __future__ import annotations

from functools import cache
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from atoll.protocol.constants import FORMAT, Formatted

T = TypeVar("T")

OLD_NAMES = {
    "duration_s": "period_s",
    "fitted_s": "paced_s",
    "interval": "pace",
    "needed_intervals": "paces",
    "non_iid_why": "unlike_why",
    "number": "cut",
    "pseudo_gradient": "cut",
    "step_s": "pace_s",
    "sync_interval": "period",
    "sync_interval_why": "pace",
    "sync_intervals": "periods",
    "terms": "contributions",
    "told_interval": "told_period",
    "uploads": "contributions",
}
"""For today's name of a field, the one that it had in format 13."""

_described = cache(inspect.type_info)


def from_json(text: bytes, kind: type[T]) -> T:
    """Decode a file of a run's log, in any format that can be read."""
    if msgspec.json.decode(text, type=Formatted).format != FORMAT:
        text = msgspec.json.encode(with_todays_names(msgspec.json.decode(text), kind))
    return msgspec.json.decode(text, type=kind)


def with_todays_names(plain: T, kind: type) -> T:
    """Rename the fields in `plain`, which is a stored `kind` in dictionaries and lists."""
    _rename(plain, _described(kind))
    return plain


def _rename(plain: Any, kind: inspect.Type) -> None:
    match kind, plain:
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType(), dict():
            for field in kind.fields:
                name = field.encode_name
                if name not in plain and OLD_NAMES.get(name) in plain:
                    plain[name] = plain.pop(OLD_NAMES[name])
                _rename(plain.get(name), field.type)
        case inspect.DictType(), dict():
            for value in plain.values():
                _rename(value, kind.value_type)
        case inspect.CollectionType(), list():
            for item in plain:
                _rename(item, kind.item_type)
        case inspect.UnionType(), _:
            for member in kind.types:
                _rename(plain, member)
