"""Builds the syncer's message to a learner: everything that changed since the last one it received.

That message is called `News`. It announces new versions of the model's fragments, and *calls*,
which are requests to upload a fragment's pseudo-gradient. Messages may be lost, but the syncer
keeps no copies to resend. Instead it numbers its messages, and stamps each changed fragment with
the number of the first message that includes the change (`Fragment.changed_in_news`). A learner
reports the last number that it heard, and gets every fragment with a higher stamp. An example with
two fragments and learner b, which has heard message 7:

    what happens                        message   contains
    version 4 of fragment 0 is out            8   version 4 of fragment 0
    fragment 1 is called                      9   version 4 of fragment 0, the call of fragment 1
    b reports: heard 9
    version 6 of fragment 1 is out           10   version 6 of fragment 1

Message 9 repeats version 4, because b hadn't reported in between. So b misses nothing if message 8
is lost. If message 9 is lost too, b keeps reporting "heard 7", and a heartbeat later the syncer
sends a new message. Each start of the syncer is a new *epoch*, in which every learner counts as
having heard nothing.

**A change without a stamp would never be sent**, so fragments are stamped in only one place
(`Rounds.mark_changed`).

Every message repeats a few small items: the run's progress, the data assigned to the learner, and
*fates*, which are the syncer's verdicts on uploads that it won't merge or wants resent. A learner
only hears about its own pseudo-gradients, so traffic grows linearly with the number of learners.

**A call isn't withdrawn** when its round closes. The learner may already be preparing the
pseudo-gradient, which can still be merged in the next round.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import messages as msg
from atoll.core.method import ending, guests
from atoll.core.method.admission import refusal
from atoll.core.method.fragment import Fragment
from atoll.core.method.interface import Workload
from atoll.core.method.interval_texts import link_warnings
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

LONGEST_SENTENCE = 1000
"""The explanation in a fate is truncated to this length. A learner might refuse a message with a
longer text, and since fates are repeated, it would then refuse every later message too.
"""


def news_for(
    state: MethodState, settings: ProtocolSettings, workload: Workload, member: Member
) -> msg.News:
    """Everything that this learner hasn't heard yet."""
    heard = member.last_news_received(state.epoch)
    fates = fates_of(state, settings, member)
    # If a pseudo-gradient was refused, its round may still want another one: repeat the call.
    to_repeat = {fate.fragment for fate in fates}
    # Also repeat the calls for the last work of a run, until that work has arrived.
    for fragment in state.fragments:
        if ending.should_send_last_work(fragment, member):
            to_repeat.add(fragment.number)
    fragments = [
        _fragment_news(state, fragment, member, settings)
        for fragment in state.fragments
        if fragment.version >= 0  # its initial weights are saved
        and (fragment.changed_in_news > heard or fragment.number in to_repeat)
    ]
    warning = member.warning or link_warnings(state.interval).get(member.name, "")
    return msg.News(
        epoch=state.epoch,
        number=state.next_news_number,
        learner=member.name,
        process=member.process,
        incarnation=member.incarnation,
        phase=state.phase,
        why=state.why,
        run=workload.orders_for(member),  # the progress, and the learner's data and learning rate
        initialise=state.is_asked_for_initial(member),  # whether to upload the initial weights
        fragments=tuple(fragments),
        fates=fates,
        warning=warning or workload.warning_for(member),
        initial_digest=state.initial_digest,
        is_too_slow=member.name in state.interval.too_slow,
        coding=state.interval.up_coding(member.name),
    )


def refusal_for(
    state: MethodState, name: str, process: str, incarnation: int, reason: Reason, final: bool
) -> msg.News:
    """The message that tells a process why it can't take part. If `final`, it should give up."""
    return msg.News(
        epoch=state.epoch,
        number=state.next_news_number,
        learner=name,
        process=process,
        incarnation=incarnation,
        phase=state.phase,
        why=reason.sentence,
        refused=reason.code,
        problem=reason.encoded_problem,
        final=final,
    )


def send_refusal(
    state: MethodState,
    out: fx.Outbox,
    name: str,
    process: str,
    incarnation: int,
    reason: Reason,
    final: bool = True,
) -> None:
    """Send a process the message from `refusal_for`."""
    out.add(fx.Send(refusal_for(state, name, process, incarnation, reason, final), reason))


def _fragment_news(
    state: MethodState, fragment: Fragment, member: Member, settings: ProtocolSettings
) -> msg.FragmentNews:
    """A fragment's newest version, the learner's last merged work in it, and any open call."""
    merged_number, merged_in = 0, -1  # nothing is merged since the learner last joined
    last_merged = fragment.last_merged.get(member.name)
    if last_merged is not None and last_merged.incarnation == member.incarnation:
        merged_number, merged_in = last_merged.number, last_merged.version

    # `call` is the number of the calling round, and `tau` is how many steps that round may take.
    # A round doesn't wait for guests (untrusted sites), but calls them too.
    round = fragment.round
    if round and (round.awaits(member.name) or guests.should_answer_round(state, fragment, member)):
        call = round.number
        tau = min(round.steps_to_install, settings.H)  # learners refuse a tau above H
    elif ending.should_send_last_work(fragment, member):
        call, tau = fragment.round_number, settings.H
    else:
        call, tau = 0, 1  # no call
    return msg.FragmentNews(
        fragment=fragment.number,
        version=fragment.version,
        digest=fragment.digest,
        merged_number=merged_number,
        merged_in=merged_in,
        call=call,
        tau=tau,
    )


def fates_of(
    state: MethodState, settings: ProtocolSettings, member: Member
) -> tuple[msg.Fate, ...]:
    """The verdicts on the pseudo-gradients that the learner is uploading or has uploaded.

    Only those that won't be merged, or must be uploaded again, get a fate. A merged pseudo-gradient
    is reported together with the version that contains it.
    """
    fates = []
    in_progress = [(each, False) for each in member.report.sending]
    finished = [(each, True) for each in member.report.sent]
    for pseudo_gradient, is_sent in in_progress + finished:
        fragment = state.fragments[pseudo_gradient.fragment]
        if fragment.has_merged(pseudo_gradient.id) or fragment.has(pseudo_gradient.id):
            continue  # it is merged, or is here and waits for its merge
        why = refusal(pseudo_gradient, fragment, member, settings)
        if why is None and not is_sent:
            continue  # the upload is still in progress
        if why is None:  # the upload was lost, for example in a syncer restart: ask for it again
            why = Reason(msg.WANTED, "its bytes are not here")
        elif why.code == "dropped":  # give the original reason for the drop
            why = member.dropped_why[pseudo_gradient.fragment]
        text = why.sentence[:LONGEST_SENTENCE]
        fates.append(msg.Fate(pseudo_gradient.id.number, pseudo_gradient.fragment, why.code, text))
    return tuple(fates)
