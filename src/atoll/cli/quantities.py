"""Parses counts such as 12e9, 12B or 500M, and formats counts, times and sizes."""

from __future__ import annotations

from atoll.core.settings import SettingsError

SUFFIXES = {"K": 1e3, "M": 1e6, "B": 1e9, "T": 1e12}


def parse_count(text: str, option: str) -> int:
    """Parse a positive integer. K, M, B and T mean thousand, million, billion and trillion.

    `option` is the name of the command-line option, for the error message.
    """
    plain = text.strip().replace("_", "")
    factor = SUFFIXES.get(plain[-1:].upper(), 1.0)
    try:
        value = float(plain if factor == 1.0 else plain[:-1]) * factor
        number = round(value)
    except (ValueError, OverflowError):
        number = 0
    if number < 1:
        raise SettingsError(
            f"{option} {text!r} isn't a positive number: write it as 12e9, 12B or 500M"
        )
    return number


def short_count(count: int) -> str:
    """Format a count, such as 5.0 M, 282 k or 1,588."""
    for suffix, factor in (("T", 1e12), ("B", 1e9), ("M", 1e6)):
        if count >= 0.9995 * factor:  # 999,600 is shown as 1.0 M, not as 1000 k
            return f"{count / factor:.1f} {suffix}"
    return f"{count / 1e3:.0f} k" if count >= 10_000 else f"{count:,}"


def short_duration(seconds: float) -> str:
    """Format a duration, such as 42 s, 6 min, 3 h 20 min or 2 days 4 h."""
    if seconds < 99.5:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    if minutes < 60:
        return f"{minutes} min"
    if minutes < 24 * 60:
        return f"{minutes // 60} h {minutes % 60} min"
    days, hours = divmod(round(seconds / 3600), 24)
    return f"1 day {hours} h" if days == 1 else f"{days} days {hours} h"


def megabytes(num_bytes: int) -> str:
    """Format a size in megabytes, such as 12.5 MB."""
    return f"{num_bytes / 1e6:.1f} MB"
