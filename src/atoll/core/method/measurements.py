"""Works out how long each site's transfers take, from the link speeds in its reports.

A learner measures its link only while bytes are moving (`core/meter.py`), so slow steps, an
evaluation or a crash don't look like a slow link. A speed of 0 means that it isn't measured yet.

Times are for a *round*, in which each of the model's P fragments is transferred once in each
direction. That is `run.up_bytes` and `run.down_bytes` per learner. A learner's *backlog* is the
number of older fragment versions that it has yet to download.
"""

from __future__ import annotations

from atoll.core.arithmetic import median
from atoll.core.method.admission import refusal
from atoll.core.method.links import SiteLink
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY

MBIT_PER_BYTE = 8e-6


def links_of(
    members: list[Member], state: MethodState, settings: ProtocolSettings, run: RunSettings
) -> list[SiteLink]:
    """Describe each member's link and training speed, for `sync_interval.py`."""
    speeds = {
        member.name: member.tokens_per_s for member in members if member.step and member.step_s
    }
    # A site that is still downloading the model is assumed to train like the others.
    usual_speed = median(list(speeds.values()))
    links = []
    for member in members:
        up_s, down_s = _upload_s(member, run), _download_s(member, run)
        # `up_s` is for the usual compression, but the site may have been told to use fewer bits.
        relative_size = run.coding_sizes.get(state.interval.up_coding(member.name), 1.0)
        fragment_upload_s = relative_size * up_s / settings.P
        link = SiteLink(
            member.name,
            up_s,
            down_s,
            up_mbit_s=MBIT_PER_BYTE * run.up_bytes / up_s if up_s else 0.0,
            down_mbit_s=MBIT_PER_BYTE * run.down_bytes / down_s if down_s else 0.0,
            tokens_per_s=speeds.get(member.name, usual_speed),
            missed_rounds=member.report.backlog / settings.P,
            has_piled_up=_has_piled_up(member, state, fragment_upload_s),
        )
        links.append(link)
    return links


def _upload_s(member: Member, run: RunSettings) -> float:
    """How long this learner needs to upload every fragment once; 0 if that isn't known."""
    # Until a direction has carried something, assume that it is like the other.
    bytes_s = member.report.up_bytes_s or member.report.down_bytes_s
    return run.up_bytes / bytes_s if bytes_s else 0.0


def _download_s(member: Member, run: RunSettings) -> float:
    """How long this learner needs to download one new version of every fragment; 0 if unknown."""
    bytes_s = member.report.down_bytes_s or member.report.up_bytes_s
    return run.down_bytes / bytes_s if bytes_s else 0.0


def _has_piled_up(member: Member, state: MethodState, upload_s: float) -> bool:
    """Whether a learner's uploads are queueing, as they do after a sudden drop in its link's speed.

    `upload_s` is the time for one upload. Two uploads may overlap briefly in any round, but then
    both are done within twice that time.
    """
    sending = member.report.sending
    if len(sending) < 2:
        return False
    oldest_call_s = min(state.fragments[each.fragment].called_s(each.call) for each in sending)
    # After a call, a site finishes its current step before it can upload. A site with several
    # processes (`steps_ahead` is 2) needs up to three steps.
    until_upload_starts_s = (2 * member.report.steps_ahead - 1) * member.step_s
    return state.now_s - oldest_call_s > 2 * upload_s + until_upload_starts_s


def is_being_measured(member: Member, state: MethodState, settings: ProtocolSettings) -> bool:
    """Whether a learner has a download or an upload under way whose speed isn't known yet."""
    report = member.report
    if member.state == AWAY:
        return False
    if report.backlog and not report.down_bytes_s:
        return True  # it has versions to download, and no download speed yet
    if report.up_bytes_s:
        return False
    for pseudo_gradient in report.sending:
        # The report may be older than the pseudo-gradient's arrival.
        fragment = state.fragments[pseudo_gradient.fragment]
        has_arrived = fragment.has(pseudo_gradient.id)
        if not has_arrived and refusal(pseudo_gradient, fragment, member, settings) is None:
            return True  # its first upload is under way, and the syncer will accept it
    return False


def last_transfers_s(member: Member, run: RunSettings) -> float:
    """How long to allow for a learner's transfers at the end of a run: twice the estimate.

    The learner may have to download older versions before it can upload its last work.
    """
    num_fragments = len(member.merged_up_to_token)  # one entry for each fragment
    missed_rounds = member.report.backlog / num_fragments
    return 2 * (_download_s(member, run) * (1 + missed_rounds) + _upload_s(member, run))
