"""Lists the pieces of a megatron-core model for Atoll. Copy this file next to your training loop.

    learner = atoll.join(split_model(chunks, optimizer), torch_optimizers(optimizer), ...)

It covers tensor, pipeline and expert parallelism, fp32 master weights, and the distributed
optimizer. It uses some of Megatron's internal names, and was tested with megatron-core 0.21.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from megatron.core import parallel_state
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensor, ShardedTensorFactory

import atoll

# ruff: noqa: SLF001


class Master(NamedTuple):
    """What the optimizer trains of one parameter: its flattened values from `start` on."""

    start: int
    values: torch.Tensor


def split_model(chunks: Sequence[Any], optimizer: Any) -> atoll.SplitModel:
    """`chunks` are this process's parts of the model, in Megatron's DistributedDataParallel."""
    refuse_unsupported(chunks, optimizer)
    pieces, parameters = [], []
    for chunk in chunks:
        for tensor, blocks in sharded_tensors(chunk):
            master = master_of(tensor, optimizer)
            pieces += [piece_of(block, tensor, master) for block in blocks]
            if isinstance(tensor, torch.nn.Parameter):
                parameters.append((name_of(blocks[0]), chunk, tensor, master))

    @torch.no_grad()
    def update_model(names: Sequence[str]) -> None:
        """Copy the merged master weights into the parameters that the forward pass uses."""
        changed = [each for each in parameters if each[0] in names]
        for _, _, parameter, (start, values) in changed:
            parameter.view(-1)[start : start + len(values)].copy_(values)
        # With the distributed optimizer, each process has only written its own ranges. So gather
        # the buckets that these parameters are in.
        if optimizer.config.use_distributed_optimizer:
            groups = [chunk.param_to_bucket_group[parameter] for _, chunk, parameter, _ in changed]
            for bucket_group in dict.fromkeys(groups):
                bucket_group.start_param_sync(force_sync=True)

    return atoll.SplitModel(pieces, update_model)


def torch_optimizers(optimizer: Any) -> list[torch.optim.Optimizer]:
    """The torch optimizers inside Megatron's. Experts have their own."""
    return [part.optimizer for part in parts_of(optimizer) if part.optimizer is not None]


def parts_of(optimizer: Any) -> list[Any]:
    chained = getattr(optimizer, "chained_optimizers", None)
    return [optimizer] if chained is None else [part for it in chained for part in parts_of(it)]


def sharded_tensors(chunk: Any) -> Iterator[tuple[torch.Tensor, list[ShardedTensor]]]:
    """Each parameter or buffer, with the blocks that it has of the whole tensor. A gated MLP's
    first matrix has two: some rows of the gate, and some rows of the up projection.
    """
    metadata = {"dp_cp_group": parallel_state.get_data_parallel_group(with_context_parallel=True)}
    for entry in nested_values(chunk.sharded_state_dict(metadata=metadata)):
        if isinstance(entry, ShardedTensorFactory):
            yield entry.data, list(nested_values(entry.build()))
        elif isinstance(entry, ShardedTensor) and entry.data.is_floating_point():
            yield entry.data, [entry]


def master_of(tensor: torch.Tensor, optimizer: Any) -> Master:
    if not (isinstance(tensor, torch.nn.Parameter) and optimizer.config.use_distributed_optimizer):
        return Master(0, getattr(tensor, "main_param", tensor).detach().view(-1))
    for part in parts_of(optimizer):
        if tensor in getattr(part, "model_param_gbuf_map", ()):
            group, index = part.model_param_group_index_map[tensor]
            start = part._get_model_param_range_map(tensor)["param"].start
            return Master(start, part.optimizer.param_groups[group]["params"][index].detach())
    # Other processes train all of this parameter.
    return Master(0, torch.empty(0, dtype=torch.float32, device=tensor.device))


def piece_of(block: ShardedTensor, tensor: torch.Tensor, master: Master) -> atoll.Piece:
    """The part of a block that this process trains. It may be empty."""
    assert block.data.is_contiguous(), f"{block.key} is split in a way that this file doesn't know"
    # These are indices in the flattened parameter.
    block_start = block.data.storage_offset() - tensor.storage_offset()
    start = max(master.start, block_start)
    stop = min(master.start + len(master.values), block_start + block.data.numel())
    if start >= stop:
        start = stop = block_start
    num_stacked = block.prepend_axis_num  # see `name_of`
    return atoll.Piece(
        name_of(block),
        master.values[start - master.start : stop - master.start],
        whole_shape=block.global_shape[num_stacked:],
        offset=block.global_offset[num_stacked:],
        shape=block.local_shape,
        flat_start=start - block_start,
        is_embedding="embeddings" in block.key,
        is_buffer=not isinstance(tensor, torch.nn.Parameter),
    )


def name_of(block: ShardedTensor) -> str:
    """Megatron stacks the tensors of all layers and experts under one key. Give each a name of its
    own, such as `decoder.layers.mlp.linear_fc1.3.weight`, so that matrices stay matrices.
    """
    key = block.key.removeprefix("module.").replace("layer_norm_weight", "layer_norm.weight")
    module, _, attribute = key.rpartition(".")
    indices = map(str, block.global_offset[: block.prepend_axis_num])
    return ".".join([module, *indices, attribute])


def refuse_unsupported(chunks: Sequence[Any], optimizer: Any) -> None:
    """These settings keep the trained weights in places that this file doesn't know."""
    config, ddp_config = optimizer.config, chunks[0].ddp_config
    unsupported = {
        "fp8 or fp4 parameters": ddp_config.fp8_param_gather or ddp_config.fp4_param_gather,
        "Megatron's FSDP": ddp_config.use_megatron_fsdp,
        "the precision-aware optimizer": config.use_precision_aware_optimizer,
        "an offloaded optimizer": config.optimizer_cpu_offload,
        f"the optimizer {config.optimizer}": config.optimizer not in ("adam", "sgd"),
        "frozen parameters, as with LoRA": not all(
            parameter.requires_grad for chunk in chunks for parameter in chunk.parameters()
        ),
    }
    for what, is_used in unsupported.items():
        if is_used:
            raise atoll.JoinError(f"{__file__} can't list the pieces of a model with {what}")
