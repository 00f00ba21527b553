"""Lists the files in a store that Atoll has written, and ignores any files of the user's."""

from __future__ import annotations

from collections import defaultdict

from atoll.common.store.interface import Blobs
from atoll.deleting import is_stored_name

PAGE = 1000
"""A bucket lists this many names per request. `by_folder` reads at most two pages of a folder."""


def own_names(store: Blobs, folder: str, after: str = "") -> list[str]:
    """The sorted names of Atoll's files below `folder` that sort after `after`."""
    return list(filter(is_stored_name, store.names(folder, after)))


def by_folder(store: Blobs, top: str) -> dict[str, list[str]]:
    """The names of Atoll's files in each subfolder of `top`, by subfolder.

    Guests (untrusted sites) write to these subfolders. If a guest floods its subfolder, only the
    first files in it are listed, so that the listing still reaches all other subfolders.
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
