"""torchtitan 0.5 is written for a nightly build of torch, and for NVIDIA's kernels."""

from functools import partial

from probe import after_import

UNUSED = {
    "torch.distributed.pipelining": ("analyze_pipeline_activation_liveness", "PipelineStageInfo"),
    "torch.distributed": ("set_timeout",),
    "torch.distributed.tensor._random": ("is_rng_supported_mesh",),
    "torchtitan.config.validation": ("validate_context_parallel",),
    "torchtitan.distributed.offloading": ("maybe_apply_numa_binding",),
}
"""Names that are missing here, or that fail here. This config needs nothing of what they do."""


def stub_out(names, module):
    for name in names:
        setattr(module, name, lambda *_, **__: None)


def plain_attention(query, key, value, starts, *_, scale=None, **__):
    """Causal attention within each of the packed documents, without flash attention's kernel."""
    import torch

    positions = torch.arange(len(query), device=query.device)
    documents = (positions[:, None] >= starts).sum(1)
    sees = (documents[:, None] == documents) & (positions[:, None] >= positions)
    by_head = [part.transpose(0, 1) for part in (query, key, value)]
    attend = torch.nn.functional.scaled_dot_product_attention
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        return attend(*by_head, sees, scale=scale).transpose(0, 1)


def adapt_fsdp(fsdp):
    policy = fsdp.MixedPrecisionPolicy
    fsdp.MixedPrecisionPolicy = lambda param_dtype_override_fn=None, **rest: policy(**rest)
    fsdp.FSDPModule.set_unshard_in_backward = lambda *_: None
    shard = fsdp.fully_shard

    def fully_shard(module, mesh, dp_mesh_dims=None, **options):
        """This torch only takes the mesh's axes by name if the parameters are DTensors already."""
        shard(module, mesh=mesh[dp_mesh_dims.shard] if dp_mesh_dims else mesh, **options)
        for part in module if isinstance(module, list) else [module]:
            part.set_force_sum_reduction_for_comms(True)  # gloo lacks NCCL's other reductions

    fsdp.fully_shard = fully_shard


after_import("torchtitan.distributed.fsdp", adapt_fsdp)
for name, unused in UNUSED.items():
    after_import(name, partial(stub_out, unused))
after_import(
    "torch.nn.attention.varlen", lambda module: setattr(module, "varlen_attn", plain_attention)
)
