"""Telling new models, pretrained models and adapters apart by version 0."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from atoll.learner.pretrained import was_loaded_by_name
from atoll.tensors import Layout
from atoll.tensors.describe import describe, tensors_of
from atoll.tensors.flat import gather
from atoll.tensors.settings import Start
from atoll.tensors.shards import num_values
from atoll.tensors.start import start_of
from tiled import Versions


def told(model: nn.Module, num_fragments: int = 3) -> Start:
    layout, tensors = Layout.from_module(model, num_fragments), tensors_of(model)
    stored = [
        Versions(p, tiles, gather(layout, p, tensors)) for p, tiles in enumerate(layout.tiles)
    ]
    varied = {name for each in stored for name in each.chain.full.varied}
    return start_of(layout, varied, "auto", num_values(describe(model).frozen))[0]


def trained(model: nn.Module, num_steps: int = 50) -> nn.Module:
    torch.manual_seed(0)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3)
    for _ in range(num_steps):
        optimizer.step()
    return model


class OffsetNorm(nn.Module):
    """A norm that multiplies by 1 + weight, like Gemma's."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(8))

    def forward(self, x: Tensor) -> Tensor:
        return (1 + self.weight) * x


def transformer() -> nn.Module:
    return nn.Sequential(*(nn.TransformerEncoderLayer(8, 2, 16) for _ in range(2)))


def convolutional() -> nn.Module:
    return nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Flatten(), nn.Linear(8, 4))


MODELS = {
    "transformer": transformer,
    "convolutional": convolutional,
    "offset norms": lambda: nn.Sequential(nn.Linear(8, 8), OffsetNorm(), nn.Linear(8, 8)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_norms_show_whether_a_model_is_pretrained(name: str) -> None:
    assert told(MODELS[name]()) == "new"
    assert told(trained(MODELS[name](), num_steps=3)) == "new", "a few trial steps"
    assert told(trained(MODELS[name]())) == "trained"


@pytest.mark.slow
def test_pretrained_model_with_a_new_head_is_pretrained() -> None:
    body = trained(transformer())
    assert told(nn.Sequential(body, nn.LayerNorm(8), nn.Linear(8, 2))) == "trained"


def test_new_head_with_a_norm_on_a_frozen_backbone_is_no_new_model() -> None:
    body = trained(transformer()).requires_grad_(False)
    assert told(nn.Sequential(body, nn.LayerNorm(8), nn.Linear(8, 2)), 1) == "adapter"


def test_many_small_adapters_and_a_new_norm_are_no_new_model() -> None:
    """They are more tensors than the frozen ones, but far fewer values."""
    body = nn.Linear(64, 64).requires_grad_(False)
    assert (
        told(nn.Sequential(body, nn.LayerNorm(64), *(nn.Linear(64, 2) for _ in "abc"))) == "adapter"
    )


def test_a_new_model_may_have_frozen_tensors() -> None:
    """For example, Whisper has sinusoidal positions."""
    model = nn.Sequential(nn.Embedding(9, 8), nn.LayerNorm(8), nn.Linear(8, 8), nn.Linear(8, 8))
    model[0].requires_grad_(False)
    assert told(model) == "new"


def test_adapter_without_norms_is_known_by_its_frozen_tensors() -> None:
    model = trained(transformer())
    model.requires_grad_(False)
    low_rank = nn.Sequential(nn.Linear(8, 2, bias=False), nn.Linear(2, 8, bias=False))
    nn.init.zeros_(low_rank.get_parameter("1.weight"))  # LoRA begins with B = 0
    assert told(nn.ModuleList([model, low_rank]), 1) == "adapter"


def test_model_without_any_sign_gets_settings_that_are_safe_for_both() -> None:
    policy = nn.Sequential(nn.Linear(4, 128), nn.ReLU(), nn.Linear(128, 2))
    assert told(policy) == "unknown"
    nn.init.zeros_(policy.get_parameter("2.bias"))  # as in a new head on a pretrained body
    assert told(policy) == "unknown"


@pytest.mark.heavy
def test_only_weights_from_a_hub_count_as_loaded_by_name(tmp_path: Path) -> None:
    transformers, name = pytest.importorskip("transformers"), "distilbert/distilgpt2"
    loaded = transformers.AutoModelForCausalLM.from_pretrained(name)
    assert was_loaded_by_name(loaded) and was_loaded_by_name(nn.ModuleList([loaded.bfloat16()]))
    config = transformers.AutoConfig.from_pretrained(name, n_layer=1, n_embd=12)
    new = transformers.AutoModelForCausalLM.from_config(config)
    assert not was_loaded_by_name(new)
    new.save_pretrained(tmp_path)
    assert not was_loaded_by_name(transformers.AutoModelForCausalLM.from_pretrained(tmp_path))


@pytest.mark.heavy
def test_library_models_and_adapters_are_recognized() -> None:
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    small: dict[str, Any] = {"vocab_size": 64, "num_attention_heads": 2, "num_hidden_layers": 2}
    for config in (
        transformers.LlamaConfig(**small, hidden_size=16, intermediate_size=32),
        transformers.GPT2Config(vocab_size=64, n_embd=16, n_layer=2, n_head=2),
        transformers.T5Config(vocab_size=64, d_model=16, d_kv=8, d_ff=32, num_layers=2),
        transformers.ViTConfig(**small, hidden_size=16, intermediate_size=32, image_size=32),
        transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1]),
    ):
        model = transformers.AutoModel.from_config(config)
        assert told(model) == "new", type(config)
        assert told(trained(model)) == "trained", type(config)
    language = transformers.AutoModelForCausalLM.from_config(
        transformers.LlamaConfig(**small, hidden_size=16, intermediate_size=32)
    )
    lora = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"])
    assert told(peft.get_peft_model(trained(language), lora)) == "adapter"
