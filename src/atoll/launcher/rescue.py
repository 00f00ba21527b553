"""Rescues a run whose syncer has lost its disk, using the newest copy of the model at a site.

The syncer keeps the shared model in the run's *log*. If that is lost and the user agrees,
`atoll up` calls `rescue`, which downloads a site's copy. `up` then starts a new syncer from that
copy, as if it continued an earlier run (`earlier_model.py`).

The run gets a new ID and new keys, so that the old syncer can't take part if its machine comes
back. Nothing is deleted before the copy is verified on this machine, and each step is safe to
repeat.

    the run keeps                                      the run loses
    the model, as the site had saved it                what was merged or trained after that
    its progress, and so its schedule and its data     the optimizers' states
    whether it is a new model or a fine-tune           the dashboard's charts
    its cost, its time, and the sites' shares          the files on the machine that is gone
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress

from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.down import Teardown
from atoll.launcher.earlier_model import fetched_from, read_note
from atoll.launcher.engines.calls import NoModelError
from atoll.launcher.found_run import found_run
from atoll.launcher.health import format_time, last_heard
from atoll.launcher.node.part import PartState
from atoll.launcher.node.state import LastHeard
from atoll.launcher.outputs import numbered_paths
from atoll.launcher.relay import end_relay


def _losses(heard: LastHeard) -> str:
    """What a rescue loses, as a phrase for the user."""
    lost = "the training since that copy, the optimizers' states, the dashboard's charts, and the"
    lost += " files on any machine that is gone"
    if heard.has_whole_loops:
        lost += ". Its loop starts from the beginning, with that model"
    return lost


class LogLostError(ValueError):
    """The run's log is lost or unreachable. The message offers a rescue, and says what it costs."""

    retryable = False

    def __init__(self, why: str, states: Mapping[str, PartState]) -> None:
        heard, when = last_heard(states), ""
        if heard.account.at:
            at = format_time(heard.account.at)
            when = f" A site last heard of the run on {at}, at {heard.progress:.0%}."
        offer = "It can continue from a site's copy of the model, usually a few minutes older"
        super().__init__(f"{why}.{when} {offer}, but loses {_losses(heard)}")


def rescue(name: str, folder: RunFolder, say: Callable[[str], None]) -> None:
    """Stop the run's sites, fetch the newest copy of the model, and prepare `folder` for a new ID.

    Raises SettingsError if no site has a copy or the run had finished, and EngineError if a machine
    can't be accessed.
    """
    with found_run(name, folder, [], "") as run:
        heard = last_heard(run.states())
        teardown = Teardown(run, say)
        with suppress(NoModelError):
            teardown.rescue(
                next(out for out in numbered_paths(f"{name}-rescued") if not out.exists())
            )
    # Fall back to the model of an earlier rescue: the replacement syncer may have been lost too,
    # before any site had saved a new copy.
    model = teardown.model or fetched_from(folder.run_ids)
    if model is None:
        raise SettingsError(
            "no site that answers has a whole copy of the model. Bring the syncer's machine back, "
            f"or give the run up with `atoll down {name} --discard`"
        )
    if read_note(model).share_done >= 1:
        raise SettingsError(
            f"the run had finished: `atoll down {name}` downloads its model and files"
        )
    say(f"the run has lost {_losses(heard)}")
    folder.update(earlier_model=str(model.absolute()))
    if heard.account.at:
        folder.update(earlier_account=heard.account)
    end_relay(folder)
    folder.reset_for_new_id()
