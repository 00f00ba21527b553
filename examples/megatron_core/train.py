"""Trains a small GPT on the bytes of a text file with megatron-core. Each site may split the model
in its own way. docs/guides/split-models.md explains this example.

    atoll up --name reef --gpus 2 --site 'ssh://me@box-a --tp 2' --site 'ssh://me@box-b --pp 2' \
        -- torchrun train.py text.txt
"""

import argparse
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel.random import model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module
from pieces import split_model, torch_optimizers

import atoll

VOCABULARY = 256
"""The same at all sites. If you pad yours, pad it for the largest tensor-parallel size."""
LENGTH, MICRO_BATCH = 32, 4
NUM_MICRO_BATCHES = 4
"""In each step of a data-parallel replica, on one machine."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("text", type=Path)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--lr", type=float, default=1e-2)
    parser.add_argument("--experts", type=int)
    parser.add_argument("--tp", type=int, default=1, help="tensor-parallel size")
    parser.add_argument("--pp", type=int, default=1, help="pipeline stages")
    parser.add_argument("--vp", type=int, help="interleaved chunks in each stage")
    parser.add_argument("--ep", type=int, default=1, help="expert-parallel size")
    parser.add_argument("--bf16", action="store_true")
    parser.add_argument("--distributed-optimizer", action="store_true")
    parser.add_argument("--overlap", action="store_true", help="gather during the forward pass")
    return parser.parse_args()


def build(args: argparse.Namespace) -> tuple[list[Any], Any]:
    """This process's chunks of the model, and their optimizer. This is ordinary Megatron."""
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    parallel_state.initialize_model_parallel(
        args.tp, args.pp, args.vp, expert_model_parallel_size=args.ep
    )
    torch.manual_seed(0)
    model_parallel_cuda_manual_seed(0)
    dtype = torch.bfloat16 if args.bf16 else torch.float32
    config = TransformerConfig(
        num_layers=4,
        hidden_size=32,
        ffn_hidden_size=48,
        num_attention_heads=4,
        num_query_groups=2,
        gated_linear_unit=True,
        activation_func=torch.nn.functional.silu,
        normalization="RMSNorm",
        add_bias_linear=False,
        hidden_dropout=0.0,
        attention_dropout=0.0,
        num_moe_experts=args.experts,
        moe_token_dispatcher_type="alltoall",
        use_cpu_initialization=True,
        bf16=args.bf16,
        params_dtype=dtype,
        pipeline_dtype=dtype,
        tensor_model_parallel_size=args.tp,
        pipeline_model_parallel_size=args.pp,
        virtual_pipeline_model_parallel_size=args.vp,
        expert_model_parallel_size=args.ep,
        finalize_model_grads_func=finalize_model_grads,
    )
    ddp_config = DistributedDataParallelConfig(
        use_distributed_optimizer=args.distributed_optimizer,
        grad_reduce_in_fp32=True,
        overlap_grad_reduce=args.overlap,
        overlap_param_gather=args.overlap,
    )
    chunks = []
    for stage in range(args.vp) if args.vp else [None]:
        model = GPTModel(
            config,
            get_gpt_layer_local_spec(args.experts, normalization="RMSNorm"),
            VOCABULARY,
            LENGTH,
            pre_process=parallel_state.is_pipeline_first_stage(False, vp_stage=stage),
            post_process=parallel_state.is_pipeline_last_stage(False, vp_stage=stage),
            share_embeddings_and_output_weights=True,
            position_embedding_type="rope",
            vp_stage=stage,
        ).cuda()
        model = Float16Module(config, model) if args.bf16 else model
        chunks.append(DistributedDataParallel(config, ddp_config, model))
    if args.overlap:
        config.no_sync_func = [chunk.no_sync for chunk in chunks] if args.vp else chunks[0].no_sync
    optimizer_config = OptimizerConfig(
        lr=args.lr,
        bf16=args.bf16,
        params_dtype=dtype,
        use_distributed_optimizer=args.distributed_optimizer,
        overlap_param_gather=args.overlap,
    )
    return chunks, get_megatron_optimizer(optimizer_config, chunks)


def draw_batches(text: torch.Tensor, number: int, generator: torch.Generator) -> torch.Tensor:
    """Random windows of the text, for this many micro-batches."""
    starts = torch.randint(len(text) - LENGTH, (number, MICRO_BATCH, 1), generator=generator)
    return text[starts + torch.arange(LENGTH + 1)].long().cuda()


def run_pipeline(chunks: list[Any], batches: torch.Tensor) -> torch.Tensor | None:
    """The forward passes and, unless gradients are off, the backward passes. Only the last stage
    gets the loss.
    """
    mask = torch.ones(1, 1, LENGTH, LENGTH, dtype=torch.bool, device="cuda").triu(1)

    def mean_loss(losses: torch.Tensor) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        loss = losses.float().mean()
        return loss, {"loss": loss.detach().clone()}

    def forward(micro_batches: Iterator[torch.Tensor], model: Any) -> tuple[torch.Tensor, Any]:
        batch = next(micro_batches)
        inputs, labels = batch[:, :-1].contiguous(), batch[:, 1:].contiguous()
        return model(inputs, None, mask, labels=labels), mean_loss

    results = get_forward_backward_func()(
        forward_step_func=forward,
        data_iterator=[iter(batches) for _ in chunks],
        model=chunks,
        num_microbatches=len(batches),
        seq_length=LENGTH,
        micro_batch_size=MICRO_BATCH,
        forward_only=not torch.is_grad_enabled(),
    )
    return torch.stack([result["loss"] for result in results]).mean() if results else None


def train(args: argparse.Namespace, chunks: list[Any], optimizer: Any) -> None:
    # A replica's tensor-parallel peers and pipeline stages all train on the same batches.
    options = atoll.SiteOptions(same_data=parallel_state.get_model_parallel_group())
    site = atoll.Site(options=options)
    job = atoll.Job(atoll.Data(MICRO_BATCH), accumulation=NUM_MICRO_BATCHES, steps=args.steps)
    num_micro_batches = site.assign(job).accumulation  # this site's part of each step
    learner = site.join(split_model(chunks, optimizer), torch_optimizers(optimizer))

    text = torch.frombuffer(bytearray(args.text.read_bytes()), dtype=torch.uint8)
    seed = learner.data_seed + parallel_state.get_data_parallel_rank()
    generator = torch.Generator().manual_seed(seed)
    is_running = True
    while is_running:
        for group in optimizer.param_groups:
            group["lr"] = args.lr * min(0.1 + 10 * learner.progress, 1 - learner.progress)
        for chunk in chunks:
            chunk.zero_grad_buffer()
        optimizer.zero_grad()
        loss = run_pipeline(chunks, draw_batches(text, num_micro_batches, generator))
        is_applied, *_ = optimizer.step()
        tokens = num_micro_batches * MICRO_BATCH * LENGTH
        is_running = site.step(loss=loss, tokens=tokens, applied=is_applied)
    site.close()  # the model now has the run's final weights, so save your checkpoint here


if __name__ == "__main__":
    arguments = parse_arguments()
    train(arguments, *build(arguments))
    dist.destroy_process_group()
