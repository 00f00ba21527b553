"""Lets a run whose log is lost go on from the newest copy of the model at a site.

The run gets a new ID and new keys, so that the old syncer can't join it if its machine comes back.
Nothing is given up before the copy is verified on this machine, and each step is safe to repeat.

    it keeps                                           it loses
    the model, as the site had saved it                what was merged or trained after that
    its progress, and so its schedule and its data     the optimizers' states
    whether it is a new model or a fine-tune           the page's charts
    its cost, its time, and the sites' shares          the files on the machine that is gone
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from atoll.common.store.disk import write_whole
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
    lost = "the training since that copy, the optimizers' states, the page's charts, and the files"
    loop = ". Its loop starts from the beginning, with that model" * heard.has_whole_loops
    return f"{lost} on any machine that is gone{loop}"


class LogLostError(ValueError):
    """The run's log can't be had. The sites may have copies of the model."""

    retryable = False

    def __init__(self, why: str, states: Mapping[str, PartState]) -> None:
        heard, when = last_heard(states), ""
        if heard.account.at:
            at = format_time(heard.account.at)
            when = f" A site last heard of the run on {at}, at {heard.progress:.0%}."
        offer = "It can go on from a site's copy of the model, usually a few minutes older"
        super().__init__(f"{why}.{when} {offer}, but loses {_losses(heard)}")


def rescue(name: str, folder: RunFolder, say: Callable[[str], None]) -> None:
    """Stop the sites, fetch the copy, and clear the folder for a new ID. Raises SettingsError if
    there is nothing to go on from, and EngineError.
    """
    with found_run(name, folder, [], "") as run:
        heard = last_heard(run.states())
        teardown = Teardown(run, say)
        with suppress(NoModelError):
            teardown.rescue(
                next(out for out in numbered_paths(f"{name}-rescued") if not out.exists())
            )
    # The syncer's next machine may vanish before any site has saved a copy again.
    model = teardown.model or fetched_from(folder.run_ids)
    if model is None:
        raise SettingsError(
            "no site that answers has a whole copy of the model. Bring the syncer's machine back, "
            f"or give the run up with `atoll down {name} --discard`"
        )
    if read_note(model).share_done >= 1:
        raise SettingsError(
            f"the run had finished: `atoll down {name}` fetches its model and files"
        )
    say(f"the run has lost {_losses(heard)}")
    write_whole(folder.earlier_model, str(model.absolute()))
    if heard.account.at:
        write_whole(folder.earlier_account, msgspec.json.encode(heard.account).decode())
    end_relay(folder)
    folder.give_up_id()
