"""Converts a table that a user wrote into a dataclass of settings, with readable errors."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, TypeVar, get_args, get_type_hints

import msgspec

from atoll.core.setting_keys import refuse_unknown
from atoll.core.settings import SettingsError

AUTO = "auto"
"""As a value in [merge] or [outer], this lets Atoll choose."""

T = TypeVar("T")


def from_table(
    kind: type[T], table: Mapping[str, Any], where: str = "", *, strict: bool = True
) -> T:
    """Build settings from a table that a user wrote. Raises SettingsError if it is invalid.

    `where` is the table's name, for error messages. With `strict=False`, integers can be written
    as 12e9.
    """
    refuse_unknown(kind, table, where)
    try:
        return build_settings(kind, table, strict=strict)
    except SettingsError as error:
        raise SettingsError(f"[{where}] {error}" if where else str(error)) from error


def build_settings(kind: type[T], table: Mapping[str, Any], *, strict: bool = True) -> T:
    """Like `from_table`, but without its check for unknown keys and the table's name in errors."""
    try:
        return msgspec.convert(dict(table), kind, strict=strict)
    except msgspec.ValidationError as error:
        raise SettingsError(f"{error}{_choices_hint(kind, str(error))}") from error


def _choices_hint(kind: Any, error: str) -> str:
    """If the error is about a setting with fixed choices, a hint that lists them."""
    match = re.search(r"Invalid enum value .* - at `\$\.([\w.]+)`", error)
    if match is None:
        return ""
    # Follow the path in msgspec's message, such as `$.outer.lr`, to the setting's type.
    for name in match[1].split("."):
        kind = get_type_hints(kind)[name]
    choices = get_args(kind)
    if float in choices:
        return f": use a number, or {AUTO}"
    return f": use one of {', '.join(choices)}"
