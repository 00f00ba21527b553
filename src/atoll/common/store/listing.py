"""Lists a run's files. A store may also hold files of the user's, which these functions ignore."""

from __future__ import annotations

from collections import defaultdict

from atoll.common.store.interface import Blobs
from atoll.deleting import is_stored_name

PAGE = 1000
"""A bucket lists this many names per request. No folder gets more than two pages."""


def own_names(store: Blobs, folder: str, after: str = "") -> list[str]:
    """See `Blobs.names`."""
    return list(filter(is_stored_name, store.names(folder, after)))


def by_folder(store: Blobs, top: str) -> dict[str, list[str]]:
    """The files in each folder below `top`, where guests write. Of a flooded folder only the first
    files are listed, so that all other folders are seen.
    """
    found, after = defaultdict[str, list[str]](list), ""
    while True:
        page = store.names(top, after, PAGE)
        for name in page:
            folder = name.removeprefix(top).removeprefix("/").partition("/")[0]
            found[folder].append(name)
        if len(page) < PAGE:
            break
        # "0" is the character after "/", so that skips the rest of the folder.
        after = f"{top}/{folder}0" if len(found[folder]) >= PAGE else page[-1]
    own = {folder: list(filter(is_stored_name, names)) for folder, names in found.items()}
    return {folder: names for folder, names in own.items() if names}
