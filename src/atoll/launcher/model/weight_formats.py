"""Chooses the format in which `export.py` writes a model's weights.

Libraries find weights by their file name, so the format is mostly the choice of that name. The
choice depends on the `ModelFiles` that a learner has sent: the model's configuration and tokenizer.
"""

from __future__ import annotations

from enum import Enum

from atoll.common.protocol.model_files import ModelFiles


class WeightFormat(Enum):
    """The formats. Each value is the name of the weights' file, without `.safetensors`."""

    WHOLE = "model"
    """All tensors of a model from transformers, sentence-transformers or plain PyTorch."""
    PEFT_ADAPTER = "adapter_model"
    """Only an adapter, such as a LoRA. PEFT loads the base model separately."""
    DIFFUSERS_WHOLE = "diffusion_pytorch_model"
    DIFFUSERS_LORA = "pytorch_lora_weights"
    PARTIAL = "trained_only"
    """A model without its frozen tensors. No library knows this name, so none loads the model
    with random values in their place."""

    @property
    def is_adapter(self) -> bool:
        """Whether this is an adapter's format, which has to be a single file."""
        return self in (WeightFormat.PEFT_ADAPTER, WeightFormat.DIFFUSERS_LORA)


def choose_format(
    files: ModelFiles, has_frozen_tensors: bool, chosen_base: str, partial: bool
) -> WeightFormat:
    """The format for a model. `chosen_base` and `partial` are the user's `--base` and `--partial`.

    A run doesn't store frozen tensors, so a whole model has to copy them from the base model.
    """
    if files.is_adapter:
        return WeightFormat.DIFFUSERS_LORA if files.diffusers_class else WeightFormat.PEFT_ADAPTER
    # Without `--base`, the base model is only searched for a transformers model, on the Hub.
    may_find_base = bool(chosen_base) or is_transformers_model(files)
    if has_frozen_tensors and (partial or not may_find_base):
        return WeightFormat.PARTIAL
    return WeightFormat.DIFFUSERS_WHOLE if files.diffusers_class else WeightFormat.WHOLE


def is_transformers_model(files: ModelFiles) -> bool:
    """Whether the files have a configuration, and it isn't that of a diffusers model."""
    return "config.json" in files.texts and not files.diffusers_class
