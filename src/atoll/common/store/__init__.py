"""Storage for a run's files: a folder, a bucket, or anything else with four simple methods.

    create   write a new file, completely or not at all. False if its name is taken
    get      read a file, if it exists
    names    list the files in a folder, in order
    delete   delete files

`Blobs` in `interface.py` defines these methods, and this file has their errors. `log/` builds a
run's durable state on top of them.

A run never overwrites a file, and needs no locks or clocks, so it works equally well with a folder
(`folder.py`), a bucket (`bucket.py`), or a dictionary in tests.

Everything depends on `create`: if several processes create the same name at the same time, exactly
one of them gets True. Some network file systems promise this, but don't deliver, so `places.py`
checks it before a run uses a store.
"""

from __future__ import annotations

import re
from pathlib import Path


class StoreError(Exception):
    """Base class for errors from a store or from the run that it holds."""


class DiskFull(StoreError):
    """The disk is full. Nothing is lost, and the same call works once there is space."""

    def __init__(self, path: Path, needed_bytes: int, free_bytes: int) -> None:
        super().__init__(
            f"disk full at {path}: {needed_bytes} bytes needed, {free_bytes} free. "
            "Free some space, or move the run to a larger disk. Merging resumes once there is room"
        )


class DiskFailed(StoreError):
    """A disk operation failed, but not because the disk is full."""

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(
            f"a disk operation failed at {path}: {error}; the last version is safe. Check "
            "the disk and its permissions"
        )


class UnsuitableStore(StoreError):
    """A run can't be kept in this place, or not from this machine. The message says why."""

    retryable = False


class LateListing(UnsuitableStore):
    """The store's listings leave out files that exist."""

    def __init__(self) -> None:
        super().__init__(
            "the store doesn't list new files at once, which a run needs: bypass any cache or "
            "proxy in front of it (on NFS, mount with lookupcache=positive,acdirmin=0,acdirmax=0), "
            "or use another store"
        )


DENIED = ("PermissionDeniedError", "UnauthenticatedError")
"""The names of obstore's errors for missing permissions. A denied listing only shows status 403."""


class BucketFailed(StoreError):
    """A bucket refused a request, or can't be reached.

    The message names no file and no duration, so a repeated failure has the same text and can be
    logged just once. Only missing permissions and a missing bucket are permanent. Missing
    credentials may be temporary: a new cloud machine gets them from a metadata service.
    """

    def __init__(self, address: str, error: Exception) -> None:
        said = " ".join(str(error).split())
        is_denied = "403 Forbidden" in said or type(error).__name__ in DENIED
        self.retryable = True
        if "169.254.169.254" in said:  # with no keys, the client tries this metadata service
            why = (
                "this machine has no credentials for this bucket: log in with the provider's CLI, "
                "or set environment variables such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        elif is_denied and "Skewed" in said:
            why = "this machine's clock is wrong, so its requests are rejected: set the clock"
        elif is_denied:
            why = (
                "this machine's credentials need permission to create, read, list and delete files "
                "in this bucket"
            )
            self.retryable = False
        elif "404 Not Found" in said:
            why = "there is no such bucket: create it, or check its name and the endpoint"
            self.retryable = False
        else:
            why = _temporary_failure(said)
        super().__init__(f"{address}: {why}")


def _temporary_failure(said: str) -> str:
    """Summarize obstore's long message about a temporary failure."""
    answer = re.search(r"status code: (\d+[A-Za-z ]*)(?:.*?<Code>(\w+)<)?", said)
    if answer:
        status, code = answer.groups()
        why = f"the store answered {status.strip()}"
        if code:
            why += f" ({code})"
        if status.startswith(("5", "429")):
            why += ": it is down or overloaded. Check your provider's status page"
        return why
    if "HTTP error" in said:
        causes = re.findall(r'(?:message|error): "(.*?)"', said) or ["no answer"]
        return f"the store can't be reached ({causes[-1]}): check the network and the endpoint"
    return said.partition(" Debug source")[0][:300]
