"""Gives the method's fields in a snapshot of Atoll 0.6 their present names (`core_state.py`).

The *method* is the part of the syncer's state that decides when to merge (`core/method/`).
"""

from __future__ import annotations

from typing import Any

RENAMED = {
    "MethodState": {
        "number": "next_news_number",
        "budget": "length_at_phase_start",
        "proposed": "proposed_phase",
        "retried_at": "merged_length_at_retry",
        "asking": "joining_processes",
        "rivals": "name_claimants",
        "trained": "trained_tokens",
        "merged": "tokens_in_model",
        "spent": "merged_length",
        "merges_s": "recent_merge_compute_s",
        "fitted_s": "interval_computed_s",
        "told_interval": "logged_interval_steps",
        "serving_s": "buffer_gap_s",
        "measuring": "sites_being_measured",
    },
    "Fragment": {
        "changed": "changed_in_news",
        "spent": "merged_length",
        "marks": "last_merged",
        "leads": "data_lead_steps",
        "needed_intervals": "recent_link_intervals",
        "refused": "last_refusal",
    },
    "Round": {
        "tau": "steps_to_install",
        "needed": "num_needed",
        "enough_s": "min_answers_s",
    },
    "Member": {
        "through": "merged_up_to_token",
        "through_steps": "merged_up_to_step",
        "merged_tokens": "tokens_in_all_merges",
        "called_tokens": "tokens_at_last_call",
        "answered": "last_answered_round",
        "dropped": "last_dropped_number",
        "told": "last_news_number",
        "told_s": "last_news_s",
        "due_s": "next_check_s",
        "since_s": "gone_since_s",
        "came_s": "first_joined_s",
        "began_s": "life_began_s",
        "outliers": "outliers_in_a_row",
        "arrive_s": "call_to_arrival_s",
    },
    "Schedule": {
        "num_counted": "num_trusted_live",
        "num_apart": "num_past_gap",
    },
    "Track": {
        "counts": "is_trusted_live",
        "thresholds": "due_at_step",
        "missed": "due_after_return_steps",
        "apart_at": "gap_ends_at_step",
    },
}
"""For each type in `core/method/`, the fields that were renamed since Atoll 0.6: {old: new}."""


def with_method_fields_renamed(old: dict[str, Any]) -> dict[str, Any]:
    """A copy of the decoded state with today's field names.

    `old` must stay unchanged, because the workload's fields share some of its dictionaries.
    """
    state = _renamed("MethodState", old)
    state["fragments"] = [_renamed("Fragment", fragment) for fragment in old["fragments"]]
    for fragment in state["fragments"]:
        if fragment.get("round"):
            fragment["round"] = _renamed("Round", fragment["round"])
    members = {name: _renamed("Member", each) for name, each in old["roster"]["members"].items()}
    state["roster"] = old["roster"] | {"members": members}
    tracks = {name: _renamed("Track", each) for name, each in old["schedule"]["tracks"].items()}
    state["schedule"] = _renamed("Schedule", old["schedule"]) | {"tracks": tracks}
    return state


def _renamed(class_name: str, fields: dict[str, Any]) -> dict[str, Any]:
    new_names = RENAMED[class_name]
    return {new_names.get(name, name): value for name, value in fields.items()}
