"""Lists folders that guests write to. However many files one of them holds, all others are seen."""

from __future__ import annotations

from collections import defaultdict

from atoll.store.interface import Blobs

PAGE = 1000
"""A bucket lists this many names per request. No folder gets more than two pages."""


def by_folder(store: Blobs, top: str) -> dict[str, list[str]]:
    """The files in each folder below `top`. Of a flooded folder, only the first ones."""
    found, after = defaultdict[str, list[str]](list), ""
    while True:
        page = store.names(top, after, PAGE)
        for name in page:
            folder = name.removeprefix(top).removeprefix("/").partition("/")[0]
            found[folder].append(name)
        if len(page) < PAGE:
            return found
        # "0" is the character after "/", so that skips the rest of the folder.
        after = f"{top}/{folder}0" if len(found[folder]) >= PAGE else page[-1]
