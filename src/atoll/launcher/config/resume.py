"""Checks that an existing run can be resumed, and works out the settings to resume it with.

The user may have edited the run file since the run's last start. So it is compared with `run.toml`
in the run's folder, which records the settings in force:

    a change to                                      is
    the syncer's addresses                           ignored, because they are in the invites
    [job], or the rest of [service]                  accepted
    a key in PROTOCOL_MAY_CHANGE or RUN_MAY_CHANGE   accepted
    the budget                                       accepted if it is raised
    anything else                                    an error
"""

from __future__ import annotations

from atoll.common.store.log.reader import blobs_of, check_first_entry
from atoll.core.settings import BUDGET_KEYS, SettingsError
from atoll.deleting import delete_file
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.run_file import SYNCER_KEYS, differences, read_run_file
from atoll.launcher.config.run_folder import RunFolder
from atoll.syncer.settings import SyncerSettings

PROTOCOL_MAY_CHANGE = ("K", "on_quorum_loss", "guest_share")
"""The keys of [protocol] that may change when a run is resumed."""
RUN_MAY_CHANGE = ("data", "shares", "max_held_s", "patience_s")
"""The keys of [run] that may change when a run is resumed."""
CHECKED_ON_RESUME = tuple(key for key in SYNCER_KEYS if key not in ("job", "service"))
"""The tables and top-level keys in which a resumed run may only have the changes above."""


def check_version(folder: RunFolder) -> None:
    """Raise if this version of Atoll can't read the run, because another version created it.

    A bucket or shared folder may be down, so a log in there is only checked when it is read.
    """
    if not folder.invite.exists():
        return
    if (folder.root / "up" / "places.json").exists():
        raise SettingsError(
            f"the run in {folder.root} was started by Atoll 0.7 or earlier: end it with that "
            "version's `atoll down`. `atoll up --continue` then goes on from its model"
        )
    invite = invite_at(folder.invite)
    if not invite.store:
        check_first_entry(blobs_of(folder.state, invite.run))


def resume_run(folder: RunFolder, requested: SyncerSettings) -> SyncerSettings:
    """Return the settings to resume the run with, and save them if they have changed.

    `requested` has the run file's settings. Raises SettingsError for a forbidden change.
    """
    check_version(folder)
    saved = read_run_file(folder.resolved)
    settings = _with_fixed_values(requested, saved)
    is_longer = settings.run.unit == saved.run.unit and settings.run.budget > saved.run.budget
    forbidden = [
        change
        for change in differences(saved, settings, CHECKED_ON_RESUME)
        if not _may_change(change.key, is_longer)
    ]
    if forbidden:
        raise SettingsError(
            f"the run in {folder.root} has different settings from the run file: "
            f"{'; '.join(map(str, forbidden))}. These can't change once a run has started: "
            "restore them, or start a new run in another folder"
        )
    if is_longer:
        delete_file(folder.report)  # even a run that had ended goes on, so its report is outdated
        settings = _with_progress_rescaled(settings, saved)
    if settings != saved:
        folder.save_settings(settings)
    return settings


def _with_fixed_values(requested: SyncerSettings, saved: SyncerSettings) -> SyncerSettings:
    """`requested`, with the saved values of the settings that a run file can't change."""
    run, service = saved.run, saved.service
    # These two describe the earlier run whose model this run continues. `atoll up` sets them, so
    # the run file doesn't have them.
    settings = requested.with_table(
        "run", done_before=run.done_before, training_before=run.training_before
    )
    return settings.with_table(
        "service", host=service.host, port=service.port, standby=service.standby
    )


def _with_progress_rescaled(longer: SyncerSettings, saved: SyncerSettings) -> SyncerSettings:
    """Adjust `done_before`, the fraction that an earlier run has trained, to a raised budget.

    The 400 steps that were 0.4 of 1,000 are 0.2 of 2,000.
    """
    continues_unfinished_run = saved.run.share_skipped != 0
    if not (saved.run.budget and continues_unfinished_run):
        return longer
    done_before = saved.run.done_before * saved.run.budget / longer.run.budget
    return longer.with_table("run", done_before=done_before)


def _may_change(key: str, is_longer: bool) -> bool:
    """Whether a resumed run may change the setting `key`, such as "protocol.K".

    `is_longer` says whether its budget has been raised.
    """
    key_in_run = key.removeprefix("run.")
    if key_in_run in BUDGET_KEYS and is_longer:
        return True
    if key_in_run.partition(".")[0] in RUN_MAY_CHANGE:  # this includes keys like "shares.a"
        return True
    return key.removeprefix("protocol.") in PROTOCOL_MAY_CHANGE
