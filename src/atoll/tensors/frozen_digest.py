"""Computes the digest of a frozen tensor, so that sites can check that they have the same one.

`frozen.py` compares digests, and works without torch.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Sequence

import torch
from torch import Tensor

from atoll.tensors.describe import is_quantized
from atoll.tensors.frozen import SAMPLE_SIZE, FrozenDigest
from atoll.tensors.pieces import QUANTIZED
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.shards import gathered, shape_of
from atoll.threads import thread_pool

DIGEST_SLICE_NUMEL = 1 << 20
DIGEST_THREADS = 8


def digest(name: str, tensor: Tensor, is_wanted: bool = True) -> str:
    """A frozen tensor's digest. The same values have the same digest in every dtype.

    A base model may have 70 billion frozen values, so several threads hash slices of the tensor. If
    it is sharded, all processes have to call this. The first case that applies gives the result:

        a quantized tensor         `QUANTIZED`, which matches any digest
        `is_wanted=False`          "": this process only helps to gather the tensor
        empty, or not floating     "SHA256"
        any other                  "SHA256:PRECISION:SAMPLE", a `FrozenDigest` as text
    """
    if tensor.is_meta:
        raise ValueError(f"{name} is frozen and has no values yet: load the model first")
    if is_quantized(tensor):
        return QUANTIZED
    hasher = hashlib.sha256(repr(shape_of(tensor)).encode())
    with gathered(tensor) as whole:
        if not is_wanted:
            return ""
        values = whole.detach().cpu().reshape(-1)
        slices = torch.split(values, DIGEST_SLICE_NUMEL)
        with thread_pool("digest", DIGEST_THREADS) as threads:
            hasher.update(b"".join(threads.map(_digest_of_slice, slices)))
        if not (values.is_floating_point() and len(values)):
            return hasher.hexdigest()
        # Only `random()` gives the same numbers in every version of Python.
        generator = random.Random(repr(shape_of(tensor)))
        positions = [int(generator.random() * len(values)) for _ in range(SAMPLE_SIZE - 1)]
        sample = values[[*positions, -1]].tolist()  # added tokens are an embedding's last rows
        return FrozenDigest(hasher.hexdigest(), _precision_of(slices), tuple(sample)).text()


def _precision_of(slices: Sequence[Tensor]) -> str:
    """Which 16-bit dtypes hold all values exactly: "bf16", "fp16", "bf16+fp16", or else "fp32"."""

    def fits(values: Tensor, dtype: torch.dtype) -> bool:
        return values.dtype == dtype or torch.equal(values.to(dtype).float(), values.float())

    dtypes = {"bf16": torch.bfloat16, "fp16": torch.float16}
    exact = [name for name, dtype in dtypes.items() if all(fits(part, dtype) for part in slices)]
    return "+".join(exact) or "fp32"


def _digest_of_slice(values: Tensor) -> bytes:
    """Floating-point values are hashed as bf16 if that loses nothing, and otherwise as fp32."""
    if values.is_floating_point() and values.dtype != torch.bfloat16:
        as_bf16 = values.bfloat16()
        values = values.float()
        if torch.equal(as_bf16.float(), values):
            values = as_bf16
    return hashlib.sha256(byte_view(values.contiguous())).digest()
