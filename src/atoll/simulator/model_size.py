"""Counts the parameters that a run merges, for `atoll plan`: a whole model's, or its adapters'.

A model is built from its config on PyTorch's meta device, so no weights are downloaded or loaded.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from atoll.core.settings import SettingsError

USE_PARAMS = "Or give its size with --params, or with `params` in a file"
WEIGHT_FILES = ("*.safetensors", "pytorch_model*.bin")


def count_params(model: str, lora_rank: int) -> int:
    """The parameters of the model with this name or directory. With a `lora_rank`, those of LoRA
    adapters on all of its linear layers except the output layer. Raises SettingsError.
    """
    from torch import nn

    built = _without_weights(model)
    if not lora_rank:
        return int(built.num_parameters())
    shapes = [
        layer.weight.shape
        for layer in built.modules()
        # GPT-2's linear layers are called Conv1D.
        if type(layer).__name__ == "Conv1D" or isinstance(layer, nn.Linear)
        if layer is not built.get_output_embeddings()
    ]
    return sum(lora_rank * (rows + columns) for rows, columns in shapes)


def estimate_lora_params(params: int, lora_rank: int) -> int:
    """The size of LoRA adapters on all linear layers of a typical transformer of this size.

    It is 128 times as wide as it is deep. A block has 12 * width ** 2 parameters, and its adapters
    18 * width * rank. For 8 billion and a rank of 16 that gives 44 million: Llama 3's have 42.
    """
    width = math.cbrt(params * 128 / 12)
    return max(1, round(18 / 12 * lora_rank * params / width))


def has_weights(model: str) -> bool:
    """Whether a model is pretrained, as opposed to a directory with only a config."""
    folder = Path(model).expanduser()
    return not folder.exists() or any(any(folder.glob(pattern)) for pattern in WEIGHT_FILES)


def _without_weights(model: str) -> Any:
    import torch

    try:
        import transformers
    except ImportError:
        fix = f"pip install transformers. {USE_PARAMS}"
        raise SettingsError(f"counting the parameters of {model} needs a package: {fix}") from None
    path = Path(model).expanduser()
    if model.startswith((".", "/", "~")) and not path.exists():
        raise SettingsError(f"the model's directory {path.resolve()} doesn't exist")
    try:
        config = transformers.AutoConfig.from_pretrained(
            path if path.exists() else model, trust_remote_code=False
        )
        # The class in the config includes the model's head.
        kind = getattr(transformers, (config.architectures or [""])[0], None)
        with torch.device("meta"):
            return kind(config) if kind else transformers.AutoModel.from_config(config)
    except (OSError, ValueError, ImportError) as error:
        why = str(error).strip().partition("\n")[0].rstrip(".")
        raise SettingsError(
            f"can't read the config of the model {model} ({why}). Name a transformers model on the "
            f"Hugging Face Hub, or a directory with its config.json. {USE_PARAMS}"
        ) from error
