"""Builds a site's *orders*: which data to read, at which learning rate, and when to stop.

The orders are a `RunProgress`, which the syncer sends with every message to the site.
`progress_for` only collects what other modules have decided. The remaining functions hand out the
data, and log it so that a restarted syncer knows who has read what:

- A dataset is handed out in *leases*, which are ranges of samples (`leases.py`). A site asks to
  keep some in reserve. If it asks for 3 and has 1 that it hasn't begun, `grant_leases` adds 2.
- A stream can't be leased. Instead the log keeps the position that each *seat*, a site's numbered
  place in the run, has reached (`seats.py`).
"""

from __future__ import annotations

from atoll.core import messages as msg
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.reasons import ENDED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import FINISHING
from atoll.core.workload import learning_rate, loop_orders, progress, slices
from atoll.core.workload.leases import MOST_IN_RESERVE, fields_of
from atoll.core.workload.state import WorkloadState


def progress_for(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> msg.RunProgress:
    """The orders for one site, with the run's progress. `RunProgress` documents each field."""
    skipped, length = state.length.skipped(run), state.length.total(run)
    site, book = state.sites.get(member.name), state.leases
    seat = site.seat if site else member.incarnation  # a guest has no seat, but needs a number
    lease_samples = 0
    if book.block_size and state.has_leases_for(member):
        lease_samples = min(
            book.dataset_size, book.block_size * book.blocks_per_lease(state.plan_of(member))
        )
    stretches = loop_orders.stretches_for(state, run, member)
    return msg.RunProgress(
        merged=state.length.in_config_steps(skipped + min(state.view.merged_length, length), run),
        budget=max(1, state.length.in_config_steps(skipped + length, run)),
        in_steps=run.unit == "steps",
        sync_interval=state.view.needed_steps,
        done=state.fraction_trained,
        done_step=member.step + member.report.steps_ahead if member.step else 0,
        step_share=progress.step_share(state, run, member),
        must_stop=progress.must_stop(state, member),
        scaling=learning_rate.of_member(state, settings, run, member),
        part=state.life_of(member).batch_slice,
        stretches=stretches,
        position=slices.position_of(state, seat) if stretches else 0,
        seat=seat,
        stream_position=member.report.received.stream_position
        or state.seats.stream_positions.get(seat, 0),
        added_at=tuple(state.seats.added_stream_starts),
        lease_items=lease_samples,
        leases=book.to_read(member.incarnation),
        skipped=state.length.in_config_steps(skipped, run),
        adds_up=state.length.has_several_datasets and not run.budget,
        extent=state.extent,
    )


def grant_leases(state: WorkloadState, member: MemberView, out: Recorder) -> None:
    """Grant leases until the site has its reserve. The site hears of each once it is on disk."""
    book, report, incarnation = state.leases, member.report, member.incarnation
    book.begin(incarnation, report.lease, report.step)
    if state.view.phase in (FINISHING, ENDED) or not state.has_leases_for(member):
        return
    reserve = [lease for lease in book.held_by(incarnation) if not lease.is_begun]
    num_wanted = min(report.ahead, MOST_IN_RESERVE)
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
    """Log as done each lease of this site whose work is merged into every fragment.

    If `count_unsaved`, merges that have been started but not yet saved count too.
    """
    if not state.leases.held_by(member.incarnation):
        return
    step = state.view.merged_step(member.name, count_unsaved)
    for lease in state.leases.done_leases(member.incarnation, step):
        reason = Reason("read", f"lease {lease.number} is merged into every fragment")
        out.record("read", fields_of(lease), reason, wait=False)


def record_stream_position(
    state: WorkloadState, settings: ProtocolSettings, member: MemberView, out: Recorder
) -> None:
    """Log how far a site has read in its stream: once a round (H steps), and when it stops."""
    site, position = state.sites.get(member.name), member.report.received.stream_position
    if site is None or not position:  # a guest, or a site without a stream
        return
    if position == state.seats.stream_positions.get(site.seat):  # the log already has it
        return
    life = state.life_of(member)
    steps_since_record = member.step - life.stream_logged_at_step
    if steps_since_record >= settings.H or member.has_stopped or member.report.leaving:
        life.stream_logged_at_step = member.step
        reason = Reason("seat", f"{member.name} has read {position} samples of its stream")
        out.record("seat", {"seat": str(site.seat), "row": str(position)}, reason, wait=False)
