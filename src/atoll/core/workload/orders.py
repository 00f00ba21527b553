"""Builds a site's *orders*: which data to read, at which learning rate, and when to stop.

The orders are a `RunProgress`, which the syncer sends with every message to the site.
`progress_for` only collects what other modules have decided.

`member` is a site in its current *life*, from joining to leaving, and `member.incarnation` is that
life's number. `member.report` is what the site said last. A *guest* is an untrusted site.
"""

from __future__ import annotations

from atoll.core import messages as msg
from atoll.core.method.interface import MemberView
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import learning_rate, loop_orders, loops, progress, slices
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
        steps_left=progress.steps_left(state, settings, run, member),
        scaling=learning_rate.of_member(state, settings, run, member),
        # Its data, if it trains on a slice of every batch.
        part=state.life_of(member).batch_slice,
        stretches=upcoming_slices,
        # Its data, if it gets no leases.
        position=slices.position_of(state, seat) if site else 0,
        seat=seat,
        setbacks=site.setbacks if site else 0,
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
