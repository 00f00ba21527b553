"""Canonical names: the same for each tensor, whatever wraps the model at a learner.

`torch.compile`, DDP, FSDP and activation checkpointing add their own parts to tensor names. This
module removes them, and raises ValueError if two names then collide.
"""

from __future__ import annotations

from collections.abc import Sequence

WRAPPER_PARTS = ("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module")
DATA_PARALLEL_PREFIX = "module."


def canonical_names(names: Sequence[str]) -> list[str]:
    """The canonical form of all names of a model, in order.

    A leading `module.` (DDP) is removed only if every name has it. In that case it is either a
    wrapper or the model's only child, so it carries no information.
    """
    stripped = [
        ".".join(part for part in name.split(".") if part not in WRAPPER_PARTS) for name in names
    ]
    while stripped and all(name.startswith(DATA_PARALLEL_PREFIX) for name in stripped):
        stripped = [name.removeprefix(DATA_PARALLEL_PREFIX) for name in stripped]
    seen: dict[str, str] = {}
    for name, canonical in zip(names, stripped, strict=True):
        if canonical in seen:
            raise ValueError(
                f"{seen[canonical]} and {name} both become {canonical} once unwrapped: rename "
                "one of the modules"
            )
        seen[canonical] = name
    return stripped
