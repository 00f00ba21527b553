"""Plain torch in place of the Triton kernels that unsloth uses for a Llama."""

from functools import partial

from probe import after_import


def rms_norm(layer, values, *_, **__):
    import torch

    weight = layer.weight.to(values.dtype)
    return torch.nn.functional.rms_norm(values, weight.shape, weight, layer.variance_epsilon)


def rotate(queries, keys, cos, sin, positions=None):
    from transformers.models.llama.modeling_llama import apply_rotary_pos_emb

    batch_size, _, length, _ = queries.shape
    rows = (None, slice(length)) if positions is None else positions.view(batch_size, length)
    cos, sin = (table.squeeze()[rows].to(queries.dtype) for table in (cos, sin))
    return apply_rotary_pos_emb(queries, keys, cos, sin)


def swiglu(gate, up):
    return gate * gate.sigmoid() * up


def swiglu_backward(gradient, gate, up):
    """The output again, and the gradients of `up` and `gate`."""
    opened = gate.sigmoid()
    slope = opened * (1 + gate * (1 - opened))
    return swiglu(gate, up), gradient * gate * opened, gradient * up * slope


def dequantize(weight, state=None, *_, **__):
    from bitsandbytes.functional import dequantize_4bit

    return weight if state is None else dequantize_4bit(weight, state)


def replace(functions, module):
    for name, function in functions.items():
        assert hasattr(module, name), f"{module.__name__} no longer has {name}"
        setattr(module, name, function)


STAND_INS = {
    "unsloth.kernels.rms_layernorm": {"fast_rms_layernorm": rms_norm},
    "unsloth.kernels.rope_embedding": {"fast_rope_embedding": rotate},
    "unsloth.kernels.swiglu": {
        "swiglu_fg_kernel": swiglu,
        "swiglu_DWf_DW_dfg_kernel": swiglu_backward,
    },
    "unsloth.kernels.utils": {"fast_dequantize": dequantize},
    # If this fails, unsloth runs `ldconfig` on the machine.
    "triton.backends.nvidia.driver": {"libcuda_dirs": list},
}
for module_name, functions in STAND_INS.items():
    after_import(module_name, partial(replace, functions))
