"""Gives the workload's fields in a snapshot of Atoll 0.6 their present names (`core_state.py`)."""

from __future__ import annotations

from typing import Any

Decoded = dict[str, Any]
"""A dataclass as MessagePack decodes it: its values by field name."""

RENAMED = {
    "Life": {
        "training": "training_kind",
        "counts": "counted_fraction",
        "unmerged": "unmerged_work",
        "part": "batch_slice",
        "timed_step": "timing_from_step",
        "timed_s": "timing_from_s",
        "samples": "checksums",
        "seated_step": "stream_logged_at_step",
    },
    "TrustedSite": {
        "rows": "dataset_samples",
        "has_finished": "has_loop_ended",
        "steps": "merged_steps",
        "counted": "counted_steps",
        "signs": "non_iid_signs",
        "process_rows": "process_samples",
        "earlier_rows": "earlier_samples",
        "work": "merged_work",
        "timed_s": "timed_duration_s",
    },
    "Missing": {
        "is_done": "wont_return",
    },
    "Loops": {
        "began_s": "last_on_time_s",
        "divisions": "slicings",
    },
    "WorkloadState": {
        "unmerged": "unmerged_work",
        "progress": "trained_work",
        "done": "fraction_trained",
        "due": "due_work",
        "held_since_s": "merging_paused_since_s",
        "first_training": "first_training_kind",
    },
    "Seat": {
        "work": "merged_work",
        "positions": "position_by_fragment",
        "began_at": "work_before_loop",
        "is_whole": "runs_to_own_end",
    },
    "Seats": {
        "rows": "stream_positions",
        "added_at": "added_stream_starts",
    },
    "Length": {
        "data": "data_rule",
        "planned": "work_in_configs",
        "by_dataset": "work_by_dataset",
        "resumed": "work_in_checkpoint",
        "checkpoint": "checkpoint_plan",
        "extra": "extra_work",
        "has_whole_loops": "is_from_plain_loops",
    },
    "LeaseBook": {
        "items": "dataset_size",
        "size": "block_size",
        "data": "dataset_id",
        "num_dealt": "first_new_block",
        "repeats": "repeated_samples",
    },
    "Lease": {
        "block": "first_block",
    },
    "Signs": {
        "joined_at": "merged_work_at_join",
        "lowest": "lowest_losses",
    },
    "Slicing": {
        "first_row": "first_sample",
    },
}
"""For each of today's classes, its renamed fields as {old: new}."""


def workload_fields(old: Decoded) -> Decoded:
    """The fields of a `WorkloadState`, from the whole state of Atoll 0.6. `old` isn't changed.

    The result also has the method's fields, which decoding ignores. Early snapshots of 0.6 have no
    `loops` and no `seats.taken`.
    """
    leases = _renamed("LeaseBook", old["leases"])
    leases["by_life"] = {
        life: [_renamed("Lease", lease) for lease in held]
        for life, held in leases["by_life"].items()
    }
    loops = _renamed("Loops", old.get("loops", {}))
    loops["slicings"] = [_renamed("Slicing", each) for each in loops.get("slicings", [])]
    seats = _renamed("Seats", old["seats"])
    seats["taken"] = _renamed_values("Seat", seats.get("taken", {}))
    sites = _renamed_values("TrustedSite", old["sites"])
    for site in sites.values():
        site["non_iid_signs"] = _renamed("Signs", site["non_iid_signs"])
    return _renamed("WorkloadState", old) | {
        "leases": leases,
        "length": _renamed("Length", old["length"]),
        "loops": loops,
        "seats": seats,
        "lives": _renamed_values("Life", old["roster"]["members"]),
        "sites": sites,
        "missing": _renamed_values("Missing", old["missing"]),
        "num_batch_mismatches": old["tally"].get("compared", 0),
    }


def _renamed(class_name: str, fields: Decoded) -> Decoded:
    """A copy of one object's fields, with their present names."""
    return {RENAMED[class_name].get(name, name): value for name, value in fields.items()}


def _renamed_values(class_name: str, objects: dict[Any, Decoded]) -> dict[Any, Decoded]:
    """A copy of a dictionary of objects, with their fields renamed."""
    return {key: _renamed(class_name, fields) for key, fields in objects.items()}
