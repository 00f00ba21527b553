"""A small Llama-style decoder: RMSNorm, rotary positions, SwiGLU, causal attention.

Its parameters have the same names as those of LlamaForCausalLM in transformers, which makes the
export simple. It has no buffers: the rotary tables are computed in each call, always in float32.
The weights are initialized on the CPU with a dedicated random generator, so a given seed produces
the same model on every machine.
"""

from __future__ import annotations

import json
import math
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.common.protocol.model_files import ModelFiles
from atoll.demo.trainer.settings import ModelSettings

_EMBEDDING_STD = 0.02
ROPE_THETA = 10_000.0
"""Base frequency of the rotary positions. This and `NORM_EPSILON` are Llama's values."""
NORM_EPSILON = 1e-5


def rotary_tables(length: int, settings: ModelSettings, device: torch.device) -> list[Tensor]:
    """Cosine and sine of every position's angles, each [length, head_dim]."""
    exponents = torch.arange(0, settings.head_dim, 2, device=device, dtype=torch.float32)
    frequencies = ROPE_THETA ** (-exponents / settings.head_dim)
    positions = torch.arange(length, device=device, dtype=torch.float32)
    angles = positions[:, None] * frequencies[None, :]
    angles = torch.cat((angles, angles), dim=-1)
    return [angles.cos(), angles.sin()]


def rotate(heads: Tensor, tables: list[Tensor]) -> Tensor:
    """Rotate each pair (i, i + head_dim/2) of `heads` [..., length, head_dim] by its angle."""
    cos, sin = tables
    first, second = heads.chunk(2, dim=-1)
    return (heads * cos + torch.cat((-second, first), dim=-1) * sin).to(heads.dtype)


class Attention(nn.Module):
    """Causal attention with rotary positions."""

    def __init__(self, settings: ModelSettings) -> None:
        super().__init__()
        self.head_dim = settings.head_dim
        self.q_proj = nn.Linear(settings.dim, settings.dim, bias=False)
        self.k_proj = nn.Linear(settings.dim, settings.dim, bias=False)
        self.v_proj = nn.Linear(settings.dim, settings.dim, bias=False)
        self.o_proj = nn.Linear(settings.dim, settings.dim, bias=False)

    def forward(self, x: Tensor, tables: list[Tensor]) -> Tensor:
        """Input and output are both [batch, length, dim]."""
        query = rotate(self._heads(self.q_proj(x)), tables)
        key = rotate(self._heads(self.k_proj(x)), tables)
        value = self._heads(self.v_proj(x))
        mixed = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        output: Tensor = self.o_proj(mixed.transpose(1, 2).flatten(2))
        return output

    def _heads(self, x: Tensor) -> Tensor:
        """Reshape [batch, length, dim] to [batch, heads, length, head_dim]."""
        batch_size, length, _ = x.shape
        return x.view(batch_size, length, -1, self.head_dim).transpose(1, 2)


class FeedForward(nn.Module):
    """SwiGLU: one projection gates the other."""

    def __init__(self, settings: ModelSettings) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(settings.dim, settings.hidden_dim, bias=False)
        self.up_proj = nn.Linear(settings.dim, settings.hidden_dim, bias=False)
        self.down_proj = nn.Linear(settings.hidden_dim, settings.dim, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        """Input and output are both [batch, length, dim]."""
        hidden = F.silu(self.gate_proj(x)) * self.up_proj(x)
        output: Tensor = self.down_proj(hidden)
        return output


class Layer(nn.Module):
    """Attention, then feed-forward. Both are pre-norm, with a residual connection."""

    def __init__(self, settings: ModelSettings) -> None:
        super().__init__()
        self.input_layernorm = nn.RMSNorm(settings.dim, NORM_EPSILON)
        self.self_attn = Attention(settings)
        self.post_attention_layernorm = nn.RMSNorm(settings.dim, NORM_EPSILON)
        self.mlp = FeedForward(settings)

    def forward(self, x: Tensor, tables: list[Tensor]) -> Tensor:
        """Input and output are both [batch, length, dim]."""
        x = x + self.self_attn(self.input_layernorm(x), tables)
        output: Tensor = x + self.mlp(self.post_attention_layernorm(x))
        return output


class Trunk(nn.Module):
    """Everything but the output head."""

    def __init__(self, settings: ModelSettings) -> None:
        super().__init__()
        self.settings = settings
        self.embed_tokens = nn.Embedding(settings.vocab_size, settings.dim)
        self.layers = nn.ModuleList(Layer(settings) for _ in range(settings.num_layers))
        self.norm = nn.RMSNorm(settings.dim, NORM_EPSILON)

    def forward(self, tokens: Tensor) -> Tensor:
        """Map token ids [batch, length] to normalized vectors [batch, length, dim]."""
        tables = rotary_tables(tokens.shape[1], self.settings, tokens.device)
        x = self.embed_tokens(tokens)
        for layer in self.layers:
            x = layer(x, tables)
        output: Tensor = self.norm(x)
        return output


class Decoder(nn.Module):
    """The language model. Use `build_model`, which also initializes the weights."""

    def __init__(self, settings: ModelSettings) -> None:
        super().__init__()
        self.settings = settings
        self.model = Trunk(settings)
        self.lm_head = nn.Linear(settings.dim, settings.vocab_size, bias=False)
        self.lm_head.weight = self.model.embed_tokens.weight  # tied, and listed as the embedding

    def forward(self, tokens: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Logits [batch, length, vocab], and the mean loss in nats per token."""
        logits = self.lm_head(self.model(tokens))
        return logits, F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())

    @property
    def num_params(self) -> int:
        """The number of parameters. Tied ones count once."""
        return sum(parameter.numel() for parameter in self.parameters())

    @property
    def model_files(self) -> ModelFiles:
        """The config.json that transformers needs to load an export of this model."""
        return ModelFiles({"config.json": json.dumps(to_hf_config(self.settings), indent=2)})


@torch.no_grad()
def build_model(settings: ModelSettings, seed: int) -> Decoder:
    """Make a decoder with random weights, in float32 on the CPU.

    Matrices have a variance of 1 / fan-in, so that their output is about as large as their input.
    Matrices that write to the residual stream are scaled down, so that it doesn't grow with depth.
    """
    with torch.random.fork_rng(devices=[]):  # torch's own initialization uses the global state
        model = Decoder(settings)
    generator = torch.Generator().manual_seed(seed)
    residual_scale = 1.0 / math.sqrt(2 * settings.num_layers)
    for name, parameter in model.named_parameters():
        if parameter.dim() == 1:
            continue  # a norm's weights start at 1
        std = 1.0 / math.sqrt(parameter.shape[1])
        if "embed_tokens" in name:
            std = _EMBEDDING_STD
        elif "o_proj" in name or "down_proj" in name:
            std *= residual_scale
        parameter.normal_(0.0, std, generator=generator)
    return model


def to_hf_config(settings: ModelSettings) -> dict[str, Any]:
    """config.json for transformers' LlamaForCausalLM."""
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "vocab_size": settings.vocab_size,
        "hidden_size": settings.dim,
        "intermediate_size": settings.hidden_dim,
        "num_hidden_layers": settings.num_layers,
        "num_attention_heads": settings.num_heads,
        "num_key_value_heads": settings.num_heads,
        "head_dim": settings.head_dim,
        "hidden_act": "silu",
        "max_position_embeddings": settings.context,
        "rms_norm_eps": NORM_EPSILON,
        "rope_theta": ROPE_THETA,
        "attention_bias": False,
        "mlp_bias": False,
        "tie_word_embeddings": True,
        "bos_token_id": None,
        "eos_token_id": None,
        "torch_dtype": "float32",
    }
