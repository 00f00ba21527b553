"""A training loop that knows nothing of Atoll: plain, or under torchrun with DDP, FSDP2 or ZeRO."""

import argparse
import contextlib
import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from blobs import PARTS, Classifier, examples
from safetensors.torch import save_file
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--output_dir", type=Path)
parser.add_argument("--data", choices=PARTS, default="all")
parser.add_argument("--parallel", choices=["ddp", "fsdp2", "zero"])
parser.add_argument("--adapters", action="store_true")
args = parser.parse_args()

rank = int(os.environ.get("RANK", "0"))
model = Classifier(args.adapters)
trained: Any = model
if args.parallel:
    dist.init_process_group("gloo")
if args.parallel == "ddp":
    trained = torch.nn.parallel.DistributedDataParallel(model)
if args.parallel == "fsdp2":
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 2e-3)
if args.parallel == "zero":
    import deepspeed

    deepspeed.ops.__compatible_ops__.clear()  # or it compiles a helper for shared memory
    zero = {"stage": 2, "reduce_bucket_size": 10**4, "allgather_bucket_size": 10**4}
    config = {"train_micro_batch_size_per_gpu": 32, "zero_optimization": zero}
    trained = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]

loader = DataLoader(TensorDataset(*examples(4096, args.data, 1 + rank)), 32, shuffle=True)
with contextlib.suppress(KeyboardInterrupt):
    while True:
        for rows, classes in loader:
            loss = torch.nn.functional.cross_entropy(trained(rows), classes)
            if args.parallel == "zero":
                trained.backward(loss)
                trained.step()
            else:
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()

weights = model.state_dict()
if args.parallel == "fsdp2":
    weights = {name: shard.full_tensor() for name, shard in weights.items()}
if rank == 0:
    args.output_dir.mkdir(parents=True, exist_ok=True)
    copies = {name: weight.clone() for name, weight in weights.items()}
    save_file(copies, args.output_dir / "model.safetensors")
if args.parallel:
    dist.barrier()
    dist.destroy_process_group()
