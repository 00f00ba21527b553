"""A run's log: numbered entries that record facts, such as "fragment 3 has version 17".

The log and the files that it refers to are the run's durable state. The syncer writes them, and
resumes from them after a restart. The model is split into *fragments*, each merge makes a new
*version* of one fragment, and a version is stored as one file for each *tile* of the fragment.

    entries.py     what an entry can say
    reader.py      reads a run: the newest snapshot, then all later entries
    writer.py      takes over a run, and adds entries
    snapshots.py   the state after an entry, so that reading can start there
    chain.py       which files make up a version; `values.py` reads and writes them
    download.py    chooses the fewest files that bring a reader to the newest version
    retention.py   deletes what is no longer needed
    versions.py    follows the log, to find each fragment's newest files
    core_state.py  reads the syncer's state from a snapshot
    documents.py   the last status, and other files that are only for display or export
    identity.py    tells runs of the same name apart
    rollback.py    returns to an earlier model; `moving.py` moves a run to another store

The files in the store (`atoll.common.store`):

    log/000000000042                        entry 42
    f/03/00000017-….step.0005               tile 5 of the change from version 16 of fragment 3 to 17
    f/03/00000016-….all.0005                all values of that tile in version 16, for a snapshot
    snap/000000000040                       the state after entry 40

**The log is the lock.** To add an entry, a process has to create the file with the next number, and
only one process can do that. The one that writes the log is the run's *owner*. An example: the log
ends at 42, and its owner, site-a, has frozen.

    site-b reads up to 42, hears nothing for a while, and creates 43: "I own the run now, epoch 3"
    site-a wakes up, and tries to write its latest merge as 43. The name is taken, so it stops

No learner has seen that merge, because facts are only announced after their entry exists.

**Entries are chained.** Each one contains the digest of the one before it, so damaged and missing
entries are noticed.

**Old entries are deleted**, once newer snapshots replace them. This frees their numbers, so a
process that was frozen for hours could create "the next" entry even though the log moved on long
ago. Two rules prevent that. First, each owner's first entry is never deleted, and it has exactly
the number that the previous owner would write next. Second, a process that takes over checks for
later entries before it writes any facts.
"""

from __future__ import annotations

from atoll.common.store import StoreError


class LogDamaged(StoreError):
    """One of the run's files is damaged or missing."""

    retryable = False

    def __init__(self, name: str, reason: str) -> None:
        self.what = f"{name} is damaged: {reason}"
        """The message without its advice."""
        super().__init__(
            f"{self.what}. Nothing was changed. Restore the file in state/RUN from a backup. If "
            "there is none, move state/RUN/log elsewhere to continue from the last snapshot. "
            "Later merges are then lost for good"
        )


class TileDamaged(StoreError):
    """A file with the model's values is damaged or missing, and can't be restored.

    Each merger's parity file can make up for one of its files in a version, but not for two.
    """

    retryable = False

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(
            f"{name} is damaged ({reason}), and so is another file of that version. Restore them "
            "in state/RUN from a backup, or return to an earlier model with `atoll rollback`. "
            "Sites that are running still have the newest model, and can save it"
        )


class OtherVersion(StoreError):
    """The run was written by another version of Atoll."""

    retryable = False

    def __init__(self, name: str, why_unreadable: str) -> None:
        super().__init__(f"the run ({name}) {why_unreadable}")


class Fenced(StoreError):
    """Another process has taken over the run, so this process must stop writing."""

    retryable = False

    def __init__(self, details: str, by_rollback: bool = False) -> None:
        super().__init__(
            f"another syncer has taken over this run, or the run was moved ({details}). "
            "Stopping; nothing is lost"
        )
        self.by_rollback = by_rollback
        """Whether the other process is `atoll rollback`, which gives the run back afterwards."""


class RunNotFound(StoreError):
    """There is no run at this location."""

    retryable = False


class RunExists(StoreError):
    """There is already a run at this location."""

    retryable = False


class OtherRun(StoreError):
    """The store holds another run of the same name."""

    retryable = False

    def __init__(self) -> None:
        super().__init__(
            "this folder or invite is from an earlier run, and a new run of the same name has "
            "taken its place. The new run wasn't touched: use its folder or invite, and delete "
            "this old copy by hand"
        )
