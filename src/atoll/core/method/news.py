"""What the syncer tells a learner: everything that changed since the last news it heard.

The syncer doesn't keep lists of lost messages. It numbers its `News` messages, and stamps each
change with the number of the first message that includes it (`changed`). A learner reports the last
number that it heard, and gets every change with a higher stamp. An example with two fragments and
learner b, which has heard message 7:

    what happens                        message   contains
    version 4 of fragment 0 is out            8   version 4 of fragment 0
    fragment 1 is called                      9   version 4 of fragment 0, the call of fragment 1
    b reports: heard 9
    version 6 of fragment 1 is out           10   version 6 of fragment 1

Message 9 repeats version 4, because b hadn't reported in between. So b misses nothing if message 8
is lost. If message 9 is lost too, b reports "heard 7" for longer than `beat_s`, and the syncer
resends it. A restarted syncer has a new epoch, in which nobody has heard anything yet, so everybody
gets everything. `news_for` builds the message, as a pure function of the state.

**A change without a stamp would never be sent**, so fragments are stamped in only one place
(`Rounds.mark_changed`). Simulations and tests compare what a learner knows with what it should know
(`check_heard`).

Every message repeats a few small items: the run's progress, the learner's leases, and the fates of
the pseudo-gradients in its latest report.

Each learner only hears about its own merged pseudo-gradients. So traffic grows with the number of
learners, not with its square.

**A call isn't withdrawn** when its round closes. The learner may be copying at that moment, and the
pseudo-gradient can wait for the next round.
"""

from __future__ import annotations

from atoll.core import messages as msg
from atoll.core.method import ending, guests
from atoll.core.method.admission import refusal
from atoll.core.method.interface import Workload
from atoll.core.method.intervals import link_warnings
from atoll.core.method.roster import Member
from atoll.core.method.state import Fragment, MethodState
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

LONGEST_SENTENCE = 1000
"""Sentences are truncated to this length. A learner might refuse a message with a longer one, and
since fates are repeated, it would then refuse every later message too.
"""


def news_for(
    state: MethodState, settings: ProtocolSettings, workload: Workload, member: Member
) -> msg.News:
    """Everything that this learner hasn't heard yet."""
    heard = member.heard(state.epoch)
    fates = fates_of(state, settings, member)
    # If a pseudo-gradient was refused, its round may still want another one: repeat the call.
    again = {fate.fragment for fate in fates}
    again |= {fragment.number for fragment in state.fragments if ending.is_called(fragment, member)}
    fragments = [
        _fragment_news(state, fragment, member, settings)
        for fragment in state.fragments
        if fragment.version >= 0 and (fragment.changed > heard or fragment.number in again)
    ]
    warning = member.warning or link_warnings(state.interval).get(member.name, "")
    return msg.News(
        epoch=state.epoch,
        number=state.number,
        learner=member.name,
        process=member.process,
        incarnation=member.incarnation,
        phase=state.phase,
        why=state.why,
        run=workload.orders_for(member),
        initialise=state.is_asked_for_initial(member),
        fragments=tuple(fragments),
        fates=fates,
        warning=warning or workload.warning_for(member),
        initial_digest=state.initial_digest,
        is_too_slow=member.name in state.interval.too_slow,
        coding=state.interval.up_coding(member.name),
    )


def refusal_for(
    state: MethodState, name: str, process: str, life: int, reason: Reason, final: bool
) -> msg.News:
    """The news for a process that doesn't take part."""
    return msg.News(
        epoch=state.epoch,
        number=state.number,
        learner=name,
        process=process,
        incarnation=life,
        phase=state.phase,
        why=reason.sentence,
        refused=reason.code,
        problem=reason.encoded_problem,
        final=final,
    )


def _fragment_news(
    state: MethodState, fragment: Fragment, member: Member, settings: ProtocolSettings
) -> msg.FragmentNews:
    merged_number, merged_in = 0, -1
    call, tau = 0, 1
    last_merged, round = fragment.marks.get(member.name), fragment.round
    if last_merged is not None and last_merged.incarnation == member.incarnation:
        merged_number, merged_in = last_merged.number, last_merged.version
    if round and (round.awaits(member.name) or guests.is_called(state, fragment, member)):
        call, tau = round.number, min(round.tau, settings.H)  # learners refuse a longer one
    elif ending.is_called(fragment, member):
        call, tau = fragment.round_number, settings.H
    return msg.FragmentNews(
        fragment.number, fragment.version, fragment.digest, merged_number, merged_in, call, tau
    )


def fates_of(
    state: MethodState, settings: ProtocolSettings, member: Member
) -> tuple[msg.Fate, ...]:
    """The fates of the pseudo-gradients in the learner's report that won't be merged, or must be
    resent.

    Merged pseudo-gradients aren't included: they are reported with the version that contains them.
    """
    fates, sending = [], member.said.sending
    for index, pseudo_gradient in enumerate((*sending, *member.said.sent)):
        fragment = state.fragments[pseudo_gradient.fragment]
        if fragment.has_merged(pseudo_gradient.id) or fragment.has(pseudo_gradient.id):
            continue
        why = refusal(pseudo_gradient, fragment, member, settings)
        is_sent = index >= len(sending)
        if why is None and not is_sent:
            continue  # it is on its way
        if why is None:
            why = Reason(msg.WANTED, "its bytes are not here")
        elif why.code == "dropped":
            why = member.dropped_why[pseudo_gradient.fragment]
        text = why.sentence[:LONGEST_SENTENCE]
        fates.append(msg.Fate(pseudo_gradient.id.number, pseudo_gradient.fragment, why.code, text))
    return tuple(fates)
