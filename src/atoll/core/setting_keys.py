"""Checks the keys of a table in a run file, and suggests the closest known key for a typo.

A table's keys are the fields of a dataclass, its `kind`, apart from those that are `INTERNAL`.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any, get_args, get_type_hints

from atoll.core.settings import INTERNAL, SettingsError


def names_for_users(kind: Any) -> tuple[str, ...]:
    """The fields that a run file may set."""
    return tuple(setting.name for setting in fields(kind) if setting.metadata != INTERNAL)


def refuse_unknown(kind: Any, table: Mapping[str, Any], where: str = "") -> None:
    """Raise for a key that users can't set, in this table or in one inside it."""
    hints, known = get_type_hints(kind), names_for_users(kind)
    for key, value in table.items():
        if key not in known:
            text = unknown_key(key, known)
            raise SettingsError(f"[{where}] {text}" if where else text)
        # An inner table has a dataclass as its type, perhaps in a union or a list.
        inner_kinds = [hint for hint in (hints[key], *get_args(hints[key])) if is_dataclass(hint)]
        if not inner_kinds:
            continue
        items = value if isinstance(value, list) else [value]
        for item in items:
            if isinstance(item, Mapping):
                refuse_unknown(inner_kinds[0], item, f"{where}.{key}" if where else key)


def unknown_key(key: str, known: tuple[str, ...], what: str = "setting") -> str:
    """The message for an unknown key, with the nearest known one."""
    folded = {name.lower(): name for name in known}
    near = difflib.get_close_matches(key.lower(), list(folded), n=1, cutoff=0.5)
    hint = f"did you mean '{folded[near[0]]}'?" if near else f"valid keys: {', '.join(known)}"
    return f"unknown {what} '{key}': {hint}"
