"""Runs examples/megatron_core on the software GPU, and writes down what each process ends with.

$MODE is `train`, `score` (load the export in $EXPORT, without a run) or one of two mistakes:
`unedited` never calls Atoll, and `whole` joins as if each process had the whole model.
"""

# ruff: noqa: E402

import os
import warnings
from functools import partial
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from safetensors.torch import load_file

warnings.simplefilter("ignore")

import pieces
import train
from megatron.core.ops.norm.torch_norm import WrappedTorchNorm

import atoll


def positions_of(piece):
    """Where a piece's values are in its flattened tensor, found without Atoll."""
    block = tuple(slice(at, at + size) for at, size in zip(piece.offset, piece.shape, strict=True))
    everything = torch.arange(torch.Size(piece.whole_shape).numel()).view(piece.whole_shape)
    return everything[block].flatten()[piece.flat_start :][: piece.values.numel()]


@torch.no_grad()
def held_out_loss():
    text = torch.frombuffer(bytearray(Path("held_out.txt").read_bytes()), dtype=torch.uint8)
    loss = train.run_pipeline(
        chunks, train.draw_batches(text, 32, torch.Generator().manual_seed(0))
    )
    return None if loss is None else float(loss)


def use_sequence_parallelism():
    """Megatron needs it for experts with tensor parallelism, but refuses torch's norm with it. That
    norm only lacks the flag with which Megatron adds up its gradients.
    """
    make_norm = WrappedTorchNorm.__new__

    def make_flagged_norm(cls, config, *args, **options):
        with patch.object(config, "sequence_parallel", False):
            norm = make_norm(cls, config, *args, **options)
        norm.weight.sequence_parallel = True
        return norm

    WrappedTorchNorm.__new__ = make_flagged_norm
    train.TransformerConfig = partial(train.TransformerConfig, sequence_parallel=True)


arguments, mode = train.parse_arguments(), os.environ.get("MODE", "train")
if arguments.experts and arguments.tp > 1:
    use_sequence_parallelism()
chunks, optimizer = train.build(arguments)
model = pieces.split_model(chunks, optimizer)
result = {"untrained": held_out_loss()}
if mode == "train":
    train.train(arguments, chunks, optimizer)
elif mode == "score":
    export = load_file(next(Path(os.environ["EXPORT"]).glob("*.safetensors")))
    for piece in model.parts:
        piece.values.copy_(export[piece.name].flatten()[positions_of(piece)])
    model.update_model(list(export))
elif mode == "whole":
    atoll.join(chunks[0], pieces.torch_optimizers(optimizer))
else:
    train.run_pipeline(chunks, train.draw_batches(torch.zeros(99), 2, torch.Generator()))
    optimizer.step()
result["loss"] = held_out_loss()
result["pieces"] = [(each.name, positions_of(each), each.values.cpu()) for each in model.parts]
torch.save(result, f"{os.environ.get('ATOLL_NAME', 'scored')}.{dist.get_rank()}.pt")
dist.destroy_process_group()
