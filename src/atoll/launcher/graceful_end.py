"""Ends a run without losing work: the syncer merges what the sites have, and the trainers save.

This is the first step of `atoll down` (`down.py`). Nothing here kills a process or deletes a file.
There is one function for each way of reaching the run:

    end_launched_run   `atoll up` has started it, so its machines can be polled too
    end_manual_run     the user has started the syncer and the sites by hand
    end_and_wait       only its syncer can be reached, through a `Watcher` that polls its status

Two things have a `phase` here:

    poll.status["phase"]   the run's, as the syncer reports it: "starting", INITIAL (it is receiving
                           the model), ..., FINISHING (it merges the last work), ENDED
    PartState.phase        that of the syncer's or a site's process, as its *place* (a machine or
                           cluster) reports it: "waiting", "running", "over" (exit code 0), ...
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from atoll.common.protocol.invite import Invite
from atoll.common.store.log.reader import has_begun
from atoll.common.syncer_client import RefusedHereError, UnreachableError, ask_to_stop, has_syncer
from atoll.common.watcher import Poll, Watcher
from atoll.core.reasons import ENDED
from atoll.core.settings import SettingsError
from atoll.core.states import FINISHING, INITIAL
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.found_run import FoundRun
from atoll.launcher.node.part import PartState
from atoll.launcher.node.standby import TAKEOVER_S
from atoll.launcher.relay import start_relay
from atoll.launcher.timeouts import ANSWER_S, POLL_S

END_S = 600.0
"""How long to wait for a run's end without a sign of progress. Then the sites are stopped anyway.
"""
CHECK_EXIT_AFTER_S = 5.0
"""If the syncer hasn't answered for this long, its machine is asked whether it has exited."""
NO_SYNCER = Poll({}, "it isn't running")


def end_launched_run(run: FoundRun, invite: Invite, say: Callable[[str], None]) -> Poll:
    """End a run that `atoll up` has started, as far as that is possible. Returns the last poll.

    An unreachable syncer is no error here, because the caller goes on to stop all processes.
    """

    def is_pointless_to_wait(poll: Poll) -> bool:
        has_no_model_yet = poll.status.get("phase") in ("starting", INITIAL)
        if has_no_model_yet:
            return True
        return poll.silent_s > CHECK_EXIT_AFTER_S and not _is_syncer_up(run)

    poll = NO_SYNCER
    # The syncer's `PartState`, as it was polled earlier.
    syncer = run.parts_by_place.get(run.syncer_place, {}).get(SYNCER)
    has_standby = any(state.is_standby for state in run.states().values())
    if has_standby or (syncer is not None and syncer.phase == "running"):
        say("ending the run")
        start_relay(run.folder)  # if the run has a relay, it is gone after this machine's reboot
        with suppress(EngineError, RefusedHereError), run.open_watcher(invite) as watcher:
            poll = _await_end(watcher, is_pointless_to_wait, ANSWER_S + has_standby * TAKEOVER_S)
    with suppress(EngineError):
        # A syncer whose phase is "over" has exited with 0, so the run had ended before.
        has_ended = poll.status.get("phase") == ENDED
        if has_ended or (syncer is not None and _poll_syncer_state(run).phase == "over"):
            _await_trainers(run, say)
    return poll


def end_manual_run(run: FoundRun, invite: Invite, say: Callable[[str], None]) -> None:
    """End a run that was started manually, and wait until its syncer has exited by itself."""
    if not has_syncer(invite):
        return
    is_store_here = has_begun(run.folder.blobs())  # the run's folder has the syncer's saved state
    if not is_store_here:
        raise SettingsError("the run's model is on its syncer's machine: use this command there")
    with run.open_watcher(invite) as watcher:
        end_and_wait(watcher, say)
    until_s = time.monotonic() + ANSWER_S
    while has_syncer(invite):
        if time.monotonic() > until_s:
            raise SettingsError("the run's syncer was started manually, and still runs: stop it")
        time.sleep(4 * POLL_S)


def end_and_wait(watcher: Watcher, say: Callable[[str], None]) -> Poll:
    """End a run through its syncer alone, without access to its machines. Returns the last poll.

    Raises UnreachableError if the run doesn't end.
    """
    if watcher.poll().status.get("phase") != ENDED:
        ask_to_stop(watcher.invite)
        say("ending the run")
    poll = _await_end(watcher, is_pointless_to_wait=lambda _: False)
    if poll.status.get("phase") != ENDED:
        why = poll.why or "it can't save its last merges"
        raise UnreachableError(f"the run hasn't ended yet ({why}): see the syncer's log")
    return poll


def _await_end(
    watcher: Watcher, is_pointless_to_wait: Callable[[Poll], bool], max_silent_s: float = ANSWER_S
) -> Poll:
    """Ask the syncer to end the run, and wait until it has or we give up. Returns the last poll.

    The sites may be in the middle of a slow step or an evaluation. The syncer knows how long to
    wait for them (`core/method/ending.py`), so we only give up if the syncer itself is in trouble.
    """
    until_s = time.monotonic() + END_S
    while True:
        poll = watcher.poll()
        phase = poll.status.get("phase")
        if phase == ENDED or is_pointless_to_wait(poll) or poll.silent_s > max_silent_s:
            break
        if poll.answers and phase != FINISHING:  # it hasn't begun to end the run: ask (again)
            with suppress(UnreachableError):
                ask_to_stop(watcher.invite)
        if phase == FINISHING and not poll.status.get("trouble"):
            until_s = time.monotonic() + END_S  # the syncer is making progress
        if time.monotonic() > until_s:
            break
        time.sleep(2 * POLL_S)
    return poll


def _await_trainers(run: FoundRun, say: Callable[[str], None]) -> None:
    """Wait while the trainers evaluate and save the final model.

    A site is awaited for as long as it keeps writing. Some kinds of cluster can't report that, so
    all running sites are also awaited while the syncer is up, for at most `END_S`. The syncer stays
    up until the sites that had joined are done.
    """
    until_s = time.monotonic() + END_S
    site_places = {name: part.place for name, part in run.parts().items() if name != SYNCER}
    has_announced = False
    while True:
        syncer_expects_sites = time.monotonic() < until_s and _is_syncer_up(run)
        awaited = []
        for name, place in site_places.items():
            with suppress(EngineError):  # keep waiting for the other sites
                state = run.state_now(name, place)
                has_joined = state.node.stage == "running"  # `node` describes the site's command
                is_saving = has_joined and state.node.is_writing
                if state.phase == "running" and (is_saving or syncer_expects_sites):
                    awaited.append(name)
        if not awaited:
            return
        if not has_announced:
            say(f"waiting for {', '.join(awaited)} to finish. Ctrl-C cuts that short")
        has_announced = True
        time.sleep(max(4 * POLL_S, run.places[run.syncer_place].poll_s))


def _is_syncer_up(run: FoundRun) -> bool:
    """Whether the syncer runs, or a standby serves the run or is about to. Raises EngineError."""
    is_machine_gone = run.syncer_place in run.failed_places
    for name, (place, earlier) in run.parts().items():
        if earlier.is_standby:
            state = run.state_now(name, place)
            if state.is_standby and (is_machine_gone or state.node.standby == "serving"):
                return True
    return not is_machine_gone and _poll_syncer_state(run).is_active


def _poll_syncer_state(run: FoundRun) -> PartState:
    """Ask the syncer's machine whether the syncer runs. Raises EngineError."""
    return run.state_now(SYNCER, run.syncer_place)
