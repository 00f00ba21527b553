"""One of two processes of a learner that makes one mistake after another, and writes the errors.

Arguments: invite, record file.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import atoll
from atoll.learner.errors import JoinError, LearnerOverError

Refused = tuple[nn.Module, torch.optim.Optimizer | None, str]


def model_of(width: int = 8) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 4))


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=1e-3)


def another_name(is_first: bool) -> Refused:
    return model_of(), None, "ann" if is_first else "bob"


def no_name(is_first: bool) -> Refused:
    return model_of(), None, "ann" if is_first else ""


def another_width(is_first: bool) -> Refused:
    return model_of(8 if is_first else 9), None, "ann"


def another_dtype(is_first: bool) -> Refused:
    return model_of() if is_first else model_of().bfloat16(), None, "ann"


def frozen_in_one(is_first: bool) -> Refused:
    model = model_of()
    model[2].requires_grad_(is_first)
    return model, None, "ann"


def stages(is_first: bool) -> Refused:
    return nn.ModuleDict({"0" if is_first else "2": nn.Linear(4, 4)}), None, "ann"


def halves(is_first: bool) -> Refused:
    """As under Megatron's tensor parallelism: the same names and shapes, but other values."""
    model = model_of()
    if not is_first:
        model[2].reset_parameters()  # type: ignore[operator]
    return model, None, "ann"


def optimizer_from_before(is_first: bool) -> Refused:
    model = model_of()
    optimizer = adam(model)
    return cast(nn.Module, fully_shard(model)), optimizer, "ann"


def optimizer_of_another(is_first: bool) -> Refused:
    one, other = (cast(nn.Module, fully_shard(model_of())) for _ in range(2))
    return one, adam(other), "ann"


def no_invite(is_first: bool) -> Refused:
    return model_of(), None, "ann"


def no_interface(is_first: bool) -> Refused:
    os.environ["GLOO_SOCKET_IFNAME"] = "nowhere0"
    return model_of(), None, "ann"


def reasons() -> Iterator[Callable[[bool], Refused]]:
    yield from (another_name, no_name, another_width, another_dtype, frozen_in_one, stages, halves)
    yield from (optimizer_from_before, optimizer_of_another, no_invite, no_interface)


def one_call_more(is_first: bool, invite: str) -> str:
    """Join, then call `step` once more than the first process does."""
    model = nn.parallel.DistributedDataParallel(model_of())
    optimizer = adam(model)
    try:
        with atoll.join(model, optimizer, invite=invite, name="ann") as learner:
            for number in range(10):
                model(torch.ones(2, 4)).sum().backward()
                optimizer.step()
                learner.step(tokens=1)
                if number == 5 and not is_first:
                    learner.step(tokens=1)
    except LearnerOverError as error:
        return str(error)
    return "nobody minds"


def main() -> None:
    invite, record = sys.argv[1], Path(sys.argv[2])
    dist.init_process_group("gloo")
    with record.open("a") as out:
        for reason in reasons():
            model, optimizer, name = reason(dist.get_rank() == 0)
            try:
                path = "nowhere" if reason is no_invite else invite
                atoll.join(model, optimizer, invite=path, name=name)
                said = "it has joined"
            except JoinError as error:
                said = str(error)
            print(json.dumps([reason.__name__, said]), file=out, flush=True)
        del os.environ["GLOO_SOCKET_IFNAME"]
        said = one_call_more(dist.get_rank() == 0, invite)
        print(json.dumps(["one_call_more", said]), file=out)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
