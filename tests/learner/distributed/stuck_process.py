"""One of several processes of a learner, which stays away from `step`.

Arguments: invite, and what it does.

    cuda          waits for NCCL
    sleeps        is stuck in the same way, but without a GPU
    saves         trains to the run's end. The first process then takes long to leave
    closes        its loop ends early. The others leave at once, as without a `with` block
    exits         the same, but with `sys.exit`
"""

from __future__ import annotations

import os
import sys
import threading
import time

import torch
import torch.distributed as dist

import atoll
from atoll.learner.distributed import lifeline, together


def main() -> None:
    invite, how = sys.argv[1:]
    device = torch.device("cuda", int(os.environ["RANK"])) if how == "cuda" else torch.device("cpu")
    if how == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group(dist.get_default_backend_for_device(device))
    lifeline.GRACE_S = together.MIN_PATIENCE_S = 0.5
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4).to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    if how == "sleeps":  # as scripts do with "cuda". Atoll's own tensors mustn't follow that
        torch.set_default_device("meta")
    options = atoll.SiteOptions(leave_s=0.5)
    with atoll.join(model, optimizer, invite=invite, name="ann", options=options) as learner:
        print("has joined", flush=True)
        while how == "cuda":
            dist.all_reduce(model.bias.detach())
            torch.cuda.synchronize()
        if how == "sleeps":
            threading.Event().wait()
        for _ in range(10**6 if how == "saves" else 5):
            model.bias.grad = torch.ones_like(model.bias)
            optimizer.step()
            if not learner.step(tokens=8):
                break
            time.sleep(0.01)
        if dist.get_rank() == 0:
            time.sleep(3.0)
        if how == "closes":
            learner.close(0.0)
        if how == "exits":
            sys.exit()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
