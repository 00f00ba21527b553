"""Explains how two layouts differ, so that a user can see why a learner can't join."""

from __future__ import annotations

from itertools import zip_longest

from atoll.tensors.layout import Layout


def first_difference(
    mine: Layout, theirs: Layout, names: tuple[str, str] = ("this model", "the run")
) -> str | None:
    """Describe the first difference between two layouts, for a learner that can't join. Returns
    None if the fingerprints are equal. `names` are the labels to use for the two layouts.
    """
    if mine.fingerprint() == theirs.fingerprint():
        return None
    here, there = names
    for position, (one, other) in enumerate(zip_longest(mine.tensors, theirs.tensors)):
        if one == other:
            continue
        if one is None or other is None or one.name != other.name:
            missing = _only_in_one(mine, theirs, names)
            return missing or f"the order differs, starting at tensor {position}"
        if one.shape != other.shape:
            return f"{one.name} has shape {one.shape} in {here} and {other.shape} in {there}"
        if one.kind != other.kind:
            return f"{one.name} is merged as {one.kind} in {here} and as {other.kind} in {there}"
        role_here = "a buffer" if one.is_buffer else "a parameter"
        role_there = "a buffer" if other.is_buffer else "a parameter"
        return f"{one.name} is {role_here} in {here} and {role_there} in {there}"
    for name in sorted({*mine.frozen_digests, *theirs.frozen_digests}):
        if name not in mine.frozen_digests or name not in theirs.frozen_digests:
            only = here if name in mine.frozen_digests else there
            return f"the frozen tensor {name} exists only in {only}"
        if mine.frozen_digests[name] != theirs.frozen_digests[name]:
            return f"the frozen tensor {name} differs between {here} and {there}"
    if mine.num_fragments != theirs.num_fragments:
        count, other_count = mine.num_fragments, theirs.num_fragments
        return f"there are {count} fragments in {here} and {other_count} in {there}"
    if mine.tile_numel != theirs.tile_numel:
        return "the tiles have different sizes: use the same version of Atoll everywhere"
    pairs = zip(mine.fragments, theirs.fragments, strict=True)
    index = next(index for index, (one, other) in enumerate(pairs) if one != other)
    return f"fragment {index} has different rows: use the same version of Atoll everywhere"


def _only_in_one(mine: Layout, theirs: Layout, names: tuple[str, str]) -> str:
    """Describe a tensor that is trained in only one of the two layouts, if there is one."""
    for one, other, (here, there) in ((mine, theirs, names), (theirs, mine, names[::-1])):
        known = {spec.name for spec in other.tensors}
        for spec in one.tensors:
            if spec.name not in known:
                state = "frozen" if spec.name in other.frozen_digests else "missing"
                return f"{spec.name} is trained in {here}, but {state} in {there}"
    return ""
