"""The version number of Atoll's files, and the check that this version of Atoll can read one."""

from __future__ import annotations

import msgspec

FORMAT = 17
"""The version of all files that Atoll reads back: invites, a run's log, and tapes (recordings for
debugging). Increment it if an older Atoll could no longer read them.
"""
OLDEST_FORMAT = 14
"""The format of the previous minor version, whose runs this version still exports."""
EXPORTED_BY = {13: "0.6", 14: "0.6"}
"""For each earlier format, the newest version of Atoll that can export all of its runs."""


class Formatted(msgspec.Struct):
    """The one field that invites, tapes and log files have in every version of Atoll."""

    format: int


def why_format_is_refused(file_format: int) -> str:
    """Why a run's file with this format is refused, and what to do; empty if it is accepted."""
    if OLDEST_FORMAT <= file_format <= FORMAT:
        return ""
    fix = "continue with that version"
    if file_format in EXPORTED_BY:
        fix = f"export the run with Atoll {EXPORTED_BY[file_format]}"
    return f"{written_by_other(file_format)}: {fix}, or start a new run in another folder"


def written_by_other(file_format: int) -> str:
    """The part of an error message that names a file's format and the current format."""
    formats = f"format {file_format}; this version uses {FORMAT}"
    return f"was written by another version of Atoll ({formats})"
