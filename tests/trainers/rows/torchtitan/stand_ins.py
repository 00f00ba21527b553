"""torchtitan 0.5 is written for a nightly build of torch, and for NVIDIA's kernels."""

from functools import partial
from types import SimpleNamespace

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
        return attend(*by_head, sees, scale=scale, enable_gqa=True).transpose(0, 1)


def adapt_fsdp(fsdp):
    policy = fsdp.MixedPrecisionPolicy
    fsdp.MixedPrecisionPolicy = lambda param_dtype_override_fn=None, **rest: policy(**rest)
    fsdp.FSDPModule.set_unshard_in_backward = lambda *_: None
    shard = fsdp.fully_shard

    def fully_shard(module, **options):
        shard(module, **options)
        for part in module if isinstance(module, list) else [module]:
            part.set_force_sum_reduction_for_comms(True)  # gloo lacks NCCL's other reductions

    fsdp.fully_shard = fully_shard
    accept_plain_shards()


def note_layouts(module):
    """Keep on each parameter how torchtitan has split it."""
    distribute = module.Module._spmd_distribute_state

    def distribute_and_note(self, context, name, tensor, layout, **options):
        distribute(self, context, name, tensor, layout, **options)
        getattr(self, name).titan_layout = layout

    module.Module._spmd_distribute_state = distribute_and_note


def accept_plain_shards():
    """torchtitan gives FSDP plain tensors, which are split over tensor- and expert-parallel ranks
    already. A newer FSDP stores them as DTensors, computes with plain tensors, and adds up the
    gradients of those that are replicated. This one only takes DTensors.
    """
    import spmd_types
    import torch.distributed as dist
    from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam
    from torch.distributed.tensor import DTensor, Replicate, Shard
    from torchtitan.distributed.spmd_types import _per_axis_types

    init_spec, init_unsharded = FSDPParam._init_sharding_spec, FSDPParam.init_unsharded_param

    def init_sharding_spec(self, parameter, *args):
        mesh, self.summed_over = self.mesh_info.spmd_mesh, None
        if mesh is None:
            return init_spec(self, parameter, *args)
        types = _per_axis_types(parameter.titan_layout)
        kinds = {axis: types.get(axis) for axis in mesh.mesh_dim_names}
        placements = [Shard(it.dim) if hasattr(it, "dim") else Replicate() for it in kinds.values()]
        if kinds.get("tp") is spmd_types.R:
            self.summed_over = mesh.get_group("tp")
        self.is_dtensor = True
        shard = init_spec(self, DTensor.from_local(parameter.detach(), mesh, placements), *args)
        self.is_dtensor, self._unsharded_dtensor_spec = False, None
        return shard

    def init_unsharded_param(self):
        def add_up(gradient):
            gradient = gradient.clone()
            dist.all_reduce(gradient, group=self.summed_over)
            return gradient

        is_new = not hasattr(self, "_unsharded_param")
        init_unsharded(self)
        if is_new and self.summed_over is not None:
            self._unsharded_param.register_hook(add_up)

    FSDPParam._init_sharding_spec = init_sharding_spec
    FSDPParam.init_unsharded_param = init_unsharded_param


def adapt_schedules(schedules):
    """A newer torch takes micro-batches that are split already, each with its own loss options."""

    def step(
        schedule, *, arg_mbs, kwarg_mbs, target_mbs, losses, loss_kwarg_mbs, return_outputs, **_
    ):
        schedule._stage.has_backward = schedule._has_backward
        schedule._stage.clear_runtime_states()
        first, *others = loss_kwarg_mbs or [None]
        schedule._step_microbatches(
            arg_mbs, kwarg_mbs, target_mbs, losses, return_outputs, loss_kwargs=first
        )
        for options in others:
            options["loss_metrics"].update(first["loss_metrics"])

    schedules.PipelineScheduleSingle.step = step
    stub_out(["register_post_metadata_inference_cleanup"], schedules.PipelineScheduleSingle)


def widen_products(_):
    """The router asks for products in fp32, which this torch only has for NVIDIA's GPUs."""
    import torch

    mm = torch.mm

    def widened(left, right, out_dtype=None, **options):
        return mm(left.to(out_dtype), right.to(out_dtype), **options)

    torch.mm = widened


def adapt_utils(utils):
    utils.dist_config = SimpleNamespace(pipeline_per_edge_p2p=False)


after_import("torch.distributed.pipelining.schedules", adapt_schedules)
after_import("torchtitan.models.base.module", note_layouts)
after_import("torchtitan.models.common.linear.hi_mid_lo_linear", widen_products)
after_import("torchtitan.distributed.utils", adapt_utils)
after_import("torchtitan.distributed.fsdp", adapt_fsdp)
for name, unused in UNUSED.items():
    after_import(name, partial(stub_out, unused))
after_import(
    "torch.nn.attention.varlen", lambda module: setattr(module, "varlen_attn", plain_attention)
)
