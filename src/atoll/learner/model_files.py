"""Collects the configuration and tokenizer files of a transformers or PEFT model.

Neither library is imported unless the model uses it.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from atoll.tensors.describe import local_part
from atoll.wire.model_files import ModelFiles


def files_of(
    model: nn.Module | None, tensors: Mapping[str, Tensor], tokenizer: Any = None
) -> ModelFiles:
    """What `from_pretrained` needs besides the weights. Empty for other kinds of model.

    `tensors` are the tensors to merge, under the names that the run uses.
    """
    modules = () if model is None else model.modules()
    inside = next((each for each in modules if _can_save(each)), None)
    if model is None or inside is None or _num_parameters(inside) < _num_parameters(model):
        return ModelFiles()
    stored: Mapping[str, Tensor] = dict(inside.state_dict(keep_vars=True))
    with tempfile.TemporaryDirectory() as made:
        if hasattr(inside, "peft_config"):
            from peft import get_peft_model_state_dict

            adapter: Any = inside.active_adapter
            inside.peft_config[adapter].save_pretrained(made)  # type: ignore[index,union-attr]
            stored = get_peft_model_state_dict(inside, stored, adapter, save_embedding_layers=False)
            inside = inside.get_base_model()  # type: ignore[operator]
        if _has_config(inside):  # adapters too: the base config gives the number of labels
            config: Any = inside.config
            config.architectures = [type(inside).__name__.removeprefix("FSDP")]
            config.save_pretrained(made)
            if getattr(inside, "generation_config", None) is not None:
                inside.generation_config.save_pretrained(made)  # type: ignore[operator,union-attr]
        if tokenizer is not None:
            tokenizer.save_pretrained(made)
        found = [
            each for each in Path(made).iterdir() if each.suffix in (".json", ".txt", ".jinja")
        ]
        texts = {each.name: each.read_text(encoding="utf-8") for each in found}
    names: dict[int, str] = {}
    for name, tensor in stored.items():
        names.setdefault(local_part(tensor).data_ptr(), name)
    called = {name: names.get(local_part(each).data_ptr(), name) for name, each in tensors.items()}
    return ModelFiles(texts, {name: other for name, other in called.items() if other != name})


def _can_save(module: nn.Module) -> bool:
    if type(module).__module__.startswith("torch."):
        return False  # a compiled model forwards attributes to the model that it wraps
    return _has_config(module) or hasattr(module, "peft_config")


def _has_config(module: nn.Module) -> bool:
    return hasattr(getattr(module, "config", None), "save_pretrained")


def _num_parameters(module: nn.Module) -> int:
    return sum(1 for _ in module.parameters())
