"""Measures how long a run took to heal from each injected fault.

The times come from the syncer's *tapes*, which record every event that it saw and every decision
that it made. A fault has *healed* with the first merge after its end that has this work:

    target       fault   the merge must have
    a learner    kill    work from the restarted process
    a learner    other   work from that learner, which arrived after the fault ended
    the syncer   any     any work
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from atoll.common.observe.tape.read import Tapes
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.demo.report import KILL, Fault

SYNCER = "syncer"


class _OpenFault(NamedTuple):
    """A fault that has begun, but hasn't healed yet."""

    fault: Fault
    incarnation: int
    """The target's incarnation when the fault began. This number rises when a learner restarts.
    For the syncer it is 0.
    """


def _is_new_work(work: PseudoGradient, arrived_s: float, open_fault: _OpenFault) -> bool:
    """Whether merging this pseudo-gradient, after a fault has ended, shows that it has healed."""
    fault = open_fault.fault
    if fault.who not in (work.id.learner, SYNCER):
        return False
    if fault.kind == KILL:  # work from before the kill may still be merged, and proves nothing
        return work.id.incarnation > open_fault.incarnation
    if fault.who == SYNCER:  # any merge shows that the syncer works again
        return True
    return arrived_s >= fault.over_s


def heal(faults: Sequence[Fault], tapes: Tapes, began_s: float) -> None:
    """Set `heal_s` for each fault that has healed, by reading the syncer's tapes in order.

    `began_s` is the monotonic time at which the run's processes were started.
    """
    coming = [fault for fault in faults if fault.at_s >= 0]
    coming.sort(key=lambda fault: -fault.at_s)  # the next one is last
    unhealed: list[_OpenFault] = []
    incarnations: dict[str, int] = {}  # by learner
    arrived_s: dict[tuple[PseudoGradientId, int], float] = {}  # by ID and fragment
    # Only the decision to merge (`fx.Merge`) lists the work. `ev.Merged` says later that it's done.
    decided: dict[tuple[int, int], fx.Merge] = {}  # by fragment and version

    def note_merge(merge: fx.Merge, at_s: float) -> None:
        merged_work = [term.pseudo_gradient for term in merge.terms]
        for open_fault in list(unhealed):
            fault = open_fault.fault
            if fault.over_s <= at_s and any(
                _is_new_work(work, arrived_s.get((work.id, work.fragment), -1.0), open_fault)
                for work in merged_work
            ):
                fault.heal_s = round(at_s - fault.at_s, 2)
                unhealed.remove(open_fault)

    for clock_s, entry in tapes.of_syncer():
        at_s = clock_s - began_s
        while coming and coming[-1].at_s <= at_s:
            fault = coming.pop()
            unhealed.append(_OpenFault(fault, incarnations.get(fault.who, 0)))
        event = entry.event
        if isinstance(event, msg.LearnerReport):
            incarnations[event.learner] = event.incarnation
        elif isinstance(event, ev.UploadArrived):
            arrived_s[event.pseudo_gradient.id, event.pseudo_gradient.fragment] = at_s
        elif isinstance(event, ev.Merged) and (event.fragment, event.version) in decided:
            note_merge(decided.pop((event.fragment, event.version)), at_s)
        for effect in entry.effects:
            if isinstance(effect, fx.Merge):
                decided[effect.fragment, effect.version] = effect
