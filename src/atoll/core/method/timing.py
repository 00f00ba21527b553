"""All the timing of rounds: when a fragment is called again, and how long its round may stay open.

    sync interval  H steps, fewer in the first rounds, or what the links need    `interval_steps`
    between calls  a P-th of the sync interval                                   `next_call_s`
    tau            the steps from a call to the install                          `_tau`
    grace          how long a round waits after its quorum                       `new_round`
    the deadline   for sites that hang                                           `new_round`

`schedule.py` only counts steps towards these figures, `quorum.py` counts pseudo-gradients, and
`intervals.py` measures the links. Only trusted sites matter here.

**A round waits for every site that keeps up**: whose pseudo-gradient usually arrives within half a
sync interval. An example: a, b and c take one step per second, and H = 24. The pseudo-gradients of
a and b usually take 2 s to arrive, c's takes 4 s, and each may take half a step more. A merge and a
download take 1.5 s. So tau is 4.5 + 1.5 = 6 steps. The grace is 0.8 of what remains of these 6 s
after the usual times for the quorum, the merge and the download: 0.8 x (6 - 2 - 1.5) = 2 s, enough
for c. If c took 20 s, rounds wouldn't wait, and each of its pseudo-gradients would be merged in the
next round.

The paper's recipe has the same formulas with a fixed tau, and doesn't follow the links.

**The gap between calls is a time**, and not a number of steps: among many learners, there is always
one that takes 2 more steps in just over one step's time. With P = 8 and rounds of 408 s, calls are
51 s apart. By then the last upload has ended, so a pseudo-gradient doesn't grow old in a queue.
"""

from __future__ import annotations

import math

from atoll.core.arithmetic import median
from atoll.core.method.quorum import Round
from atoll.core.method.roster import Member
from atoll.core.method.state import Fragment, MethodState
from atoll.core.settings import ProtocolSettings

AWAITED_S = 600.0
"""How long after the newest site the next one is still expected, or its link may be measured."""


def quorum_step_s(state: MethodState, settings: ProtocolSettings) -> float:
    """Step time of the K-th fastest site, or 0 if unknown. H is counted in its steps."""
    times_s = sorted(member.step_s for member in state.trusted_live() if member.step_s > 0)
    return times_s[min(settings.quorum, len(times_s)) - 1] if times_s else 0.0


def interval_steps(settings: ProtocolSettings, fragment: Fragment, tau: int) -> int:
    """The steps until a fragment that is called now is due again.

    While the sync interval is still growing towards H, it is at least 2 * tau. Otherwise learners
    would do most of their work during rounds, on top of an outdated version.
    """
    return max(settings.interval_steps(fragment.version), min(settings.H, 2 * tau))


def next_call_s(state: MethodState, settings: ProtocolSettings) -> float:
    """When the sites will be free for the next call. The first one also gets the links measured."""
    if not state.schedule.num_calls:
        return 0.0
    free_s = state.called_s + max(state.interval.duration_s / settings.P, state.serving_s)
    return max(free_s, state.new_site_s + AWAITED_S) if state.measuring else free_s


def new_round(state: MethodState, settings: ProtocolSettings, number: int) -> Round:
    """A round that begins now."""
    live, step_s = state.trusted_live(), quorum_step_s(state, settings)
    sync_s = state.merge_s + median([member.said.fetch_s for member in live])
    tau = settings.tau
    if tau == "auto":
        tau = _tau(live, step_s, sync_s, settings.tau_limit_steps(state.interval.steps))
    # Just missing a long round is costly: the pseudo-gradient waits for the next one, and often
    # makes the site's next upload useless. So the links get twice the time that they need for a
    # fragment.
    links_s = 2 * state.interval.duration_s / settings.P
    spare_s = max(0.0, tau * step_s - state.quorum_wait_s - sync_s)
    return Round(
        number,
        called_s=state.now_s,
        deadline_s=state.now_s + _longest_s(live, settings) + links_s,
        grace_s=settings.gamma * spare_s + links_s,
        longest_grace_s=settings.gamma * tau * step_s + links_s,
        tau=tau,
    )


def _tau(live: list[Member], step_s: float, sync_s: float, limit_steps: int) -> int:
    """The fewest steps that leave time for all who keep up, for the merge and the download."""
    # A cut has to wait for the current step to end. The average wait, half a step, is already in
    # `arrive_s`. Add another half step for the worst case.
    measured = [member for member in live if member.arrive_s > 0 and member.step_s > 0]
    arrivals_s = [member.arrive_s + member.step_s / 2 for member in measured]
    if not arrivals_s:  # allow a step for the cut, and one for the install
        return min(2, limit_steps)
    in_time_s = [at_s for at_s in arrivals_s if at_s <= limit_steps * step_s]
    needed_s = max(in_time_s, default=math.inf) + sync_s
    return math.ceil(min(limit_steps, needed_s / step_s))


def _longest_s(live: list[Member], settings: ProtocolSettings) -> float:
    """The limit for sites that hang. A round usually closes long before it."""
    # The first pseudo-gradients may have to queue behind version 0, so they get a whole sync
    # interval.
    fastest_s = min((member.step_s for member in live if member.step_s), default=0.0)
    first_s = max(settings.first_round_s, settings.H * fastest_s)
    if not live or not all(member.arrive_s > 0 for member in live):
        return first_s
    # Each site is allowed twice its usual time, because links vary, plus one step, because a call
    # may just miss a boundary. The step time is only a claim, so it is capped.
    needs_s = [2 * member.arrive_s + min(member.step_s, first_s) for member in live]
    return max(settings.min_round_s, *needs_s)
