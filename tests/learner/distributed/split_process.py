"""One of two processes of a site that splits a small model in one of several ways.

Arguments: the run's folder, the site's name, and how it splits. Each process ends by writing its
loss on fixed data, as its own forward pass computes it, or else the error that stopped it.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh

import atoll

WIDTH, NUM_SAMPLES = 6, 16
Loss = Callable[[Tensor], Tensor | None]
"""Runs a forward and a backward pass, and returns the loss in the processes that have it."""


class Gated(nn.Module):
    """Its first matrix packs a gate and an up projection. The last layer is frozen."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.gate_up = nn.Parameter(torch.randn(2 * WIDTH, 4) / 2)
        self.down: Any = nn.Linear(WIDTH, 4)
        self.frozen: Any = nn.Linear(4, 4).requires_grad_(False)

    def hidden(self, inputs: Tensor, gate_up: Tensor) -> Tensor:
        gate, up = (inputs @ gate_up.T).chunk(2, dim=1)
        return gate.sigmoid() * up

    def loss(self, hidden: Tensor, inputs: Tensor) -> Tensor:
        return nn.functional.mse_loss(self.frozen(self.down(hidden)), inputs.flip(1))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.loss(self.hidden(inputs, self.gate_up), inputs)


def fixed_inputs() -> Tensor:
    return torch.randn(256, 4, generator=torch.Generator().manual_seed(0))


def with_backward(forward: Callable[[Tensor], Tensor]) -> Loss:
    def run(inputs: Tensor) -> Tensor:
        loss = forward(inputs)
        if torch.is_grad_enabled():
            loss.backward()
        return loss.detach()

    return run


def fsdp1(model: Gated) -> tuple[Any, Any, Loss]:
    """The script passes the module inside the wrapper, as an unedited loop's guess does."""
    from torch.distributed.fsdp import FullyShardedDataParallel

    device = torch.device("cpu")
    model.frozen = FullyShardedDataParallel(model.frozen, device_id=device)
    wrapped = FullyShardedDataParallel(model, device_id=device)
    return model, wrapped.parameters(), with_backward(wrapped)


def packed(model: Gated) -> tuple[Any, Any, Loss]:
    """Tensor parallelism: each process has half of the gate, and half of the up projection."""
    from torch.distributed.tensor import DTensor, Shard, distribute_tensor
    from torch.distributed.tensor.placement_types import _StridedShard

    mesh = init_device_mesh("cpu", (2,), mesh_dim_names=("tp",))
    placements = [_StridedShard(0, split_factor=2)]
    sharded: Any = distribute_tensor(model.gate_up.detach(), mesh, placements, src_data_rank=None)
    model.gate_up = sharded = nn.Parameter(sharded)

    def forward(inputs: Tensor) -> Tensor:
        own = model.hidden(inputs, sharded.to_local())
        return model.loss(DTensor.from_local(own, mesh, [Shard(1)]).full_tensor(), inputs)

    return model, model.parameters(), with_backward(forward)


def pipeline(model: Gated) -> tuple[Any, Any, Loss]:
    """Two stages that keep the model's names. Only the second has a loss, and frozen weights."""
    is_first = dist.get_rank() == 0
    for name in ("down", "frozen") if is_first else ("gate_up",):
        setattr(model, name, None)

    def run(inputs: Tensor) -> Tensor | None:
        received = torch.empty(len(inputs), WIDTH)
        if is_first:
            hidden = model.hidden(inputs, model.gate_up)
            dist.send(hidden.detach(), 1)
            if torch.is_grad_enabled():
                dist.recv(received, 1)
                hidden.backward(received)
            return None
        dist.recv(received, 0)
        received.requires_grad_()
        loss = with_backward(lambda inputs: model.loss(received, inputs))(inputs)
        if received.grad is not None:
            dist.send(received.grad, 0)
        return loss

    return atoll.SplitModel([model]), model.parameters(), run


def equal_halves(model: Gated) -> tuple[Any, Any, Loss]:
    """A mistake: the processes begin with the same values, but train them apart."""
    return model, model.parameters(), with_backward(lambda inputs: model(inputs + dist.get_rank()))


def last_bits(model: Gated) -> tuple[Any, Any, Loss]:
    """Copies in bf16, which keep differing in their last bits, and buffers that really differ."""
    model.register_buffer("statistic", torch.full((3,), float(dist.get_rank())))
    model.bfloat16()

    def forward(inputs: Tensor) -> Tensor:
        model.get_buffer("statistic").add_(dist.get_rank())
        return model(inputs.bfloat16())

    def nudge(*_: object) -> None:
        model.gate_up.detach().view(torch.int16)[::2].bitwise_xor_(dist.get_rank())

    nudge()
    model.register_forward_pre_hook(nudge)
    return model, model.parameters(), with_backward(forward)


def main() -> None:
    home, name, how = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
    dist.init_process_group("gloo")
    model, parameters, run = globals()[how](Gated())
    optimizer = torch.optim.AdamW(parameters, 0.02, foreach=False)
    options = atoll.SiteOptions(same_data=[0, 1] if how == "pipeline" else None)
    record: dict[str, Any] = {"steps": 0}
    try:
        with atoll.join(
            model, optimizer, invite=home / "run.invite", name=name, options=options
        ) as learner:
            (home / f"{name}.joined").touch()
            while not (home / "stop").exists():  # the test makes this file once all have joined
                time.sleep(0.01)
            generator = torch.Generator().manual_seed(learner.data_seed)
            is_running = True
            while is_running:
                loss = run(torch.randn(NUM_SAMPLES, 4, generator=generator))
                optimizer.step()
                optimizer.zero_grad()
                record["steps"] += 1
                is_running = learner.step(tokens=NUM_SAMPLES, loss=loss)
                time.sleep(0.01)
            with torch.no_grad():
                loss = run(fixed_inputs())
            record["loss"] = None if loss is None else float(loss)
    except atoll.LearnerOverError as error:
        record["error"] = str(error)
    with (home / f"{name}.jsonl").open("a") as file:
        file.write(json.dumps(record) + "\n")


if __name__ == "__main__":
    main()
