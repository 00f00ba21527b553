"""Builds a site's *orders*: which data to read, at which learning rate, and when to stop.

The orders are a `RunProgress`, which the syncer sends with every message to the site.
`progress_for` only collects what other modules have decided. The remaining functions hand out the
data, and log it so that a restarted syncer knows who has read what:

- A dataset is handed out in *leases*, each made of one or more *blocks* of samples (`leases.py`). A
  site asks to keep some in reserve. If it asks for 3 and has 1 that it hasn't begun, `grant_leases`
  adds 2. The blocks of a site that leaves are returned, and leased again.
- A stream can't be leased. Instead the log keeps the position that each *seat*, a site's numbered
  place in the run, has reached (`seats.py`).

`member` is a site in its current *life*, from joining to leaving, and `member.incarnation` is that
life's number. `member.report` is what the site said last. A *guest* is an untrusted site.
"""

from __future__ import annotations

from atoll.core import messages as msg
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.reasons import ENDED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import FINISHING
from atoll.core.workload import learning_rate, loop_orders, loops, progress, slices
from atoll.core.workload.leases import MOST_IN_RESERVE, fields_of
from atoll.core.workload.state import WorkloadState


def progress_for(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> msg.RunProgress:
    """The orders for one site, with the run's progress. `RunProgress` documents each field."""
    # The site's progress and budget both include what a checkpoint or an earlier run has trained,
    # so that its schedules continue from there.
    earlier_work = state.length.skipped(run)
    work_in_this_run = state.length.total(run)
    merged_work = min(state.view.merged_length, work_in_this_run)

    def in_steps_or_tokens(work: int) -> int:
        return state.length.in_config_steps(work, run)

    # This includes the one or two steps that the loop would still finish if told to stop now.
    last_counted_step = member.step + member.report.steps_ahead if member.step else 0
    site = state.sites.get(member.name)  # None for a guest
    seat = site.seat if site else member.incarnation  # a guest has no seat, but needs a number
    upcoming_slices = loop_orders.stretches_for(state, run, member)  # empty with whole batches
    logged_stream_position = state.seats.stream_positions.get(seat, 0)
    return msg.RunProgress(
        # How far the run has come.
        merged=in_steps_or_tokens(earlier_work + merged_work),
        budget=max(1, in_steps_or_tokens(earlier_work + work_in_this_run)),
        skipped=in_steps_or_tokens(earlier_work),
        in_steps=run.unit == "steps",
        adds_up=state.length.has_several_datasets and not run.budget,  # the sum of their epochs
        extent=state.extent,  # the expected numbers of steps and rounds
        sync_interval=state.view.needed_steps,  # how many steps the links need for a round
        # Between messages, the site estimates its progress: done + (step - done_step) * step_share.
        done=state.fraction_trained,
        done_step=last_counted_step,
        step_share=progress.step_share(state, run, member),
        # Whether to train, and at which learning rate.
        must_stop=progress.must_stop(state, member),
        scaling=learning_rate.of_member(state, settings, run, member),
        # Its data, if it trains on a slice of every batch.
        part=state.life_of(member).batch_slice,
        stretches=upcoming_slices,
        position=slices.position_of(state, seat) if upcoming_slices else 0,
        # Its data, if it reads a stream.
        seat=seat,
        stream_position=member.report.received.stream_position or logged_stream_position,
        added_at=tuple(state.seats.added_stream_starts),
        shares_data=loops.do_sites_share_data(state, run),
        has_resumed=state.life_of(member).has_resumed,
        # Its data, if it gets leases.
        lease_items=_samples_per_lease(state, member),
        leases=state.leases.to_read(member.incarnation),
    )


def _samples_per_lease(state: WorkloadState, member: MemberView) -> int:
    """The size of this site's leases; 0 if it gets none."""
    book = state.leases
    if not book.block_size or not state.has_leases_for(member):
        return 0
    return min(book.dataset_size, book.block_size * book.blocks_per_lease(state.plan_of(member)))


def grant_leases(state: WorkloadState, member: MemberView, out: Recorder) -> None:
    """Grant leases until the site has its reserve. The site hears of each once it is on disk."""
    book, report, incarnation = state.leases, member.report, member.incarnation
    book.begin(incarnation, number=report.lease, step=report.step)  # the lease that it reads now
    if state.view.phase in (FINISHING, ENDED) or not state.has_leases_for(member):
        return
    reserve = [lease for lease in book.held_by(incarnation) if not lease.is_begun]
    num_wanted = min(report.ahead, MOST_IN_RESERVE)  # `ahead` is the reserve that it asks for
    for _ in range(num_wanted - len(reserve)):
        num_blocks = book.blocks_per_lease(state.plan_of(member))
        # Single returned blocks go to the sites with the smallest leases, which they fit best.
        readers = [other for other in state.view.trusted() if state.has_leases_for(other)]
        has_smallest_leases = all(
            num_blocks <= book.blocks_per_lease(state.plan_of(other)) for other in readers
        )
        lease = book.grant(incarnation, num_blocks, takes_leftovers=has_smallest_leases)
        fields = {
            "lease": str(lease.number),
            **fields_of(lease),
            "learner": member.name,
            "incarnation": str(incarnation),
        }
        reason = Reason("lease", f"lease {lease.number} for {member.name}")
        out.record("lease", fields, reason, wait=True)


def end_leases(
    state: WorkloadState, member: MemberView, count_unsaved: bool, out: Recorder
) -> None:
    """Log as read each lease of this site whose work is merged into every fragment of the model.

    If `count_unsaved`, merges that have been started but not yet saved count too.
    """
    if not state.leases.held_by(member.incarnation):
        return
    step = state.view.merged_step(member.name, count_unsaved)
    for lease in state.leases.done_leases(member.incarnation, step):
        reason = Reason("read", f"lease {lease.number} is merged into every fragment")
        out.record("read", fields_of(lease), reason, wait=False)


def record_stream_position(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    out: Recorder,
) -> None:
    """Log how far a site has read in its stream: once a round (H steps), and when it stops."""
    site, position = state.sites.get(member.name), member.report.received.stream_position
    if site is None or not position:  # a guest, or a site without a stream
        return
    if loops.kind_of(state, run) in ("own", "marked"):
        # A plain loop ends with its stream, so a restart has to leave room for any lost work.
        position = round(position * loops.fraction_kept(state, member))
    if position == state.seats.stream_positions.get(site.seat):  # the log already has it
        return
    life = state.life_of(member)
    steps_since_record = member.step - life.stream_logged_at_step
    if steps_since_record >= settings.H or member.has_stopped or member.report.leaving:
        life.stream_logged_at_step = member.step
        reason = Reason("seat", f"{member.name} has read {position} samples of its stream")
        out.record("seat", {"seat": str(site.seat), "row": str(position)}, reason, wait=False)
