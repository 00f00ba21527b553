"""Sets the timing of rounds: when a fragment is called again, and how long its round stays open.

In a round, the syncer *calls* one of the model's P fragments. Each learner copies that fragment
between two steps (a *cut*), and uploads its pseudo-gradient. The syncer merges them, and each
learner downloads and *installs* the new version. `rounds.py` gets these values from here:

    sync interval  the steps between two calls of one fragment, usually H     `steps_until_due`
    call gap       the least time between calls of any two fragments          `next_call_s`
    tau            the steps from a call to the install                       `_tau`
    grace          how long a round waits for more learners after its quorum  `new_round`
    longest grace  how long it waits for a quorum once K sites have answered  `new_round`
    deadline       when a round gives up on learners that hang                `new_round`

**A round waits for every site that keeps up**, meaning that its pseudo-gradient usually arrives
within half a sync interval. An example: a, b and c take one step per second, and H = 24. The
pseudo-gradients of a and b usually take 2 s to arrive, c's takes 4 s, and each may take half a step
more. A merge and a download take 1.5 s together. So tau is 4.5 + 1.5 = 6 steps. The grace is 0.8 of
what remains of these 6 s after the usual times for the quorum, the merge and the download: 0.8 x (6
- 2 - 1.5) = 2 s, enough for c. If c took 20 s, rounds wouldn't wait, and each of its
pseudo-gradients would be merged in the next round. (A round has its *quorum* once K sites, the
fewest that a merge needs, have answered with half of the expected tokens.)

**The call gap is a time**, not a number of steps: among many learners, there is always one that
takes 2 more steps in just over one step's time. If the links need 408 s for all of P = 8 fragments,
calls are 51 s apart. By then the previous upload has ended, so uploads don't queue.

Only trusted sites matter here. The Decoupled DiLoCo paper has the same formula for the grace, but
uses a fixed tau and doesn't adapt to the links.
"""

from __future__ import annotations

import math

from atoll.core.arithmetic import median
from atoll.core.method.fragment import Fragment
from atoll.core.method.quorum import Round
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.settings import ProtocolSettings

WAIT_FOR_SITES_S = 600.0
"""For this long after a new site has joined, the run expects more sites, and may pause its calls to
measure a link.
"""


def quorum_step_s(state: MethodState, settings: ProtocolSettings) -> float:
    """The step time of the K-th fastest site, which sets the pace of rounds; 0 if unknown."""
    times_s = sorted(member.step_s for member in state.trusted_live() if member.step_s > 0)
    return times_s[min(settings.quorum, len(times_s)) - 1] if times_s else 0.0


def steps_until_due(settings: ProtocolSettings, fragment: Fragment, tau: int) -> int:
    """The steps until a fragment that is called now is due again.

    While the sync interval is still growing towards H, it is at least 2 * tau. Otherwise learners
    would do most of their work during rounds, on top of an outdated version.
    """
    return max(settings.interval_steps(fragment.version), min(settings.H, 2 * tau))


def next_call_s(state: MethodState, settings: ProtocolSettings) -> float:
    """The earliest time for the next call of any fragment.

    The run's first call never waits, because its uploads are needed to measure the links.
    """
    if not state.schedule.num_calls:
        return 0.0
    # The gap lets the links transfer a fragment. It also lets a site with several processes free a
    # buffer for the next one, which takes just over a step (`buffer_gap_s`).
    all_fragments_transfer_s = state.interval.duration_s
    call_gap_s = max(all_fragments_transfer_s / settings.P, state.buffer_gap_s)
    earliest_s = state.called_s + call_gap_s
    if state.sites_being_measured:  # calls pause while links are measured, but not for ever
        newest_site_joined_at_s = state.new_site_s
        return max(earliest_s, newest_site_joined_at_s + WAIT_FOR_SITES_S)
    return earliest_s


def new_round(state: MethodState, settings: ProtocolSettings, number: int) -> Round:
    """Create a round that begins now, with its tau, grace periods and deadline."""
    live = state.trusted_live()
    step_s = quorum_step_s(state, settings)
    download_s = median([member.report.fetch_s for member in live])
    merge_and_download_s = state.merge_s + download_s
    tau = settings.tau
    if tau == "auto":
        half_interval_steps = settings.tau_limit_steps(needed_steps=state.interval.steps)
        tau = _tau(live, step_s, merge_and_download_s, limit_steps=half_interval_steps)
    # Just missing a long round is costly: the pseudo-gradient waits for the next one, and often
    # makes the site's next upload useless. So the links get twice the time that they need for a
    # fragment.
    link_allowance_s = 2 * state.interval.duration_s / settings.P
    # The grace is a fraction (`gamma`, 0.8) of what remains of tau: see the example at the top.
    spare_s = max(0.0, tau * step_s - state.quorum_wait_s - merge_and_download_s)
    return Round(
        number,
        called_s=state.now_s,
        deadline_s=state.now_s + _time_limit_s(live, settings) + link_allowance_s,
        grace_s=settings.gamma * spare_s + link_allowance_s,
        longest_grace_s=settings.gamma * tau * step_s + link_allowance_s,
        steps_to_install=tau,
    )


def _tau(live: list[Member], step_s: float, merge_and_download_s: float, limit_steps: int) -> int:
    """The fewest steps that cover the uploads of all sites that keep up, the merge and the
    download. A site keeps up if its upload arrives within `limit_steps`, which also caps tau.
    """
    # The time from a call to an arrival includes the average wait for the current step to end, half
    # a step. Add another half step for the worst case.
    measured = [member for member in live if member.call_to_arrival_s > 0 and member.step_s > 0]
    arrivals_s = [member.call_to_arrival_s + member.step_s / 2 for member in measured]
    if not arrivals_s:  # allow a step for the cut, and one for the install
        return min(2, limit_steps)
    in_time_s = [at_s for at_s in arrivals_s if at_s <= limit_steps * step_s]
    # If no site keeps up, tau is the limit.
    needed_s = max(in_time_s, default=math.inf) + merge_and_download_s
    return math.ceil(min(limit_steps, needed_s / step_s))


def _time_limit_s(live: list[Member], settings: ProtocolSettings) -> float:
    """How long a round may stay open if a site hangs. A round usually closes much earlier."""
    # Until every site's usual time is known, a round gets at least H steps, because the first
    # uploads may have to queue behind the initial weights.
    fastest_s = min((member.step_s for member in live if member.step_s), default=0.0)
    first_round_limit_s = max(settings.first_round_s, settings.H * fastest_s)
    if not live or not all(member.call_to_arrival_s > 0 for member in live):
        return first_round_limit_s
    # Each site is allowed twice its usual time, because links vary, plus one step, because a call
    # may arrive just after a step has begun. A site may misreport its step time, so cap that.
    allowed_s = [
        2 * member.call_to_arrival_s + min(member.step_s, first_round_limit_s) for member in live
    ]
    return max(settings.min_round_s, *allowed_s)
