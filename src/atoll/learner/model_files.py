"""Collects the config and tokenizer files that an exported model needs besides its weights.

`join` sends them to the syncer, so that transformers, PEFT, diffusers or sentence-transformers can
load what `atoll export` writes. No library is imported unless the model uses it. A model that none
of them could load completely gets no files, so that its export doesn't look like one of theirs.

`files_of` finds the library's model inside any wrappers, and has it write its files, without the
weights, to a temporary folder. It also records the name and the subfolder under which the library
would save each tensor, which may differ from the tensor's name in the run.
"""

from __future__ import annotations

import json
import logging
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from atoll.common.protocol.model_files import MAX_FILES, MODEL_FILES_BYTES, Dtype, ModelFiles
from atoll.common.protocol.sanitize import is_hub_name, is_sentence_layer, model_files_in
from atoll.learner.distributed.module_pieces import modules_of
from atoll.tensors.describe import describe
from atoll.tensors.shards import place_of

_HALF_DTYPES: Mapping[torch.dtype, Dtype] = {torch.bfloat16: "bfloat16", torch.float16: "float16"}
_IN_HUB_CACHE = re.compile(r"/models--([^/]+)/snapshots/\w+/?\Z")
"""Matches a folder in the Hub's cache, such as `.../models--Qwen--Qwen3-8B/snapshots/1a2b`."""

_TEXT_SUFFIXES = (".json", ".txt", ".jinja")

_StateByFolder = dict[str, Mapping[str, Tensor]]
"""The state dict that a library would save in each subfolder. The key "" is the top folder."""

log = logging.getLogger("atoll.learner")


class _Saved(NamedTuple):
    """What a library would save for a model."""

    texts: dict[str, str]
    """The content of each config or tokenizer file, by relative path."""
    states: _StateByFolder
    name_or_path: str
    """Where the model was loaded from; empty if that is unknown."""


def files_of(
    model: nn.Module | None, tensors: Mapping[str, Tensor], tokenizer: Any = None
) -> ModelFiles:
    """Collect what an export needs besides the weights. Failures only cause a warning.

    `tensors` are the tensors to merge, under the names that the run uses.
    """
    dtypes = {name: _HALF_DTYPES.get(tensor.dtype, "float32") for name, tensor in tensors.items()}
    files = ModelFiles()
    with _warn_if_fails("its library's files, and only has the weights"):
        files = _library_files(model, tensors, tokenizer)
    return replace(files, dtypes=dtypes)


@contextmanager
def _warn_if_fails(what: str) -> Iterator[None]:
    """Turn any error in this block into a warning that the export will lack `what`. Training
    doesn't need these files.
    """
    try:
        yield
    except Exception as error:  # noqa: BLE001  # the edge of other libraries, which raise anything
        log.warning("the exported model will lack %s: %s", what, error)


def _library_files(
    model: nn.Module | None, tensors: Mapping[str, Tensor], tokenizer: Any
) -> ModelFiles:
    """Collect the files that `from_pretrained` needs. There are none for other kinds of model."""
    modules = modules_of(model)
    for module in modules:
        files = getattr(module, "model_files", None)
        if isinstance(files, ModelFiles):
            return files  # the built-in model, which has no library
    # The library's model may be inside a wrapper, such as DDP or a LightningModule. If the wrapper
    # adds parameters of its own, the library couldn't load the whole export.
    inner = next((module for module in modules if _is_library_model(module)), None)
    if model is None or inner is None or _num_parameters(inner) < _num_parameters(model):
        return ModelFiles()
    saved = _save_without_weights(inner, tokenizer)
    texts = _acceptable_to_syncer(saved.texts)
    # An adapter is exported without its base model. Any other export has the frozen tensors too.
    is_adapter = "adapter_config.json" in texts
    frozen = {} if is_adapter else describe(model).frozen
    names, folders = _saved_names({**frozen, **tensors}, saved.states)
    return ModelFiles(texts=texts, names=names, folders=folders, base=_hub_name(saved.name_or_path))


def _save_without_weights(model: Any, tokenizer: Any) -> _Saved:
    """Have the library save its config and tokenizer in a temporary folder, and read the files."""
    with tempfile.TemporaryDirectory() as temporary:
        out = Path(temporary)
        states: _StateByFolder = {}
        if _is_sentence_model(model):
            # Its first layer holds a transformers model and its tokenizer, which go into the top
            # folder like any others. The other layers, such as pooling, get subfolders.
            states = _save_sentence_layers(model, out)
            first_layer = model[0]
            model = first_layer.auto_model
            tokenizer = getattr(first_layer, "processor", tokenizer)
        if _is_diffusers_model(model):
            states[""] = _save_diffusers_configs(model, out)
        else:
            states[""] = _save_transformers_configs(model, out)
        if tokenizer is not None:
            with _warn_if_fails("the tokenizer"):
                tokenizer.save_pretrained(out)
        texts = {
            path.relative_to(out).as_posix(): path.read_text(encoding="utf-8")
            for path in out.rglob("*")
            if path.suffix in _TEXT_SUFFIXES and (path.parent == out or path.parent.name in states)
        }
    return _Saved(texts, states, getattr(model, "name_or_path", ""))


def _saved_names(
    tensors: Mapping[str, Tensor], states: _StateByFolder
) -> tuple[dict[str, str], dict[str, str]]:
    """Find the run's `tensors` in the library's state dicts, by their addresses in memory.

    Returns the library's name for each tensor that it names differently, and the subfolder of each
    tensor that it saves in one.
    """
    by_address: dict[int, tuple[str, str]] = {}
    for folder, state in states.items():
        for saved_name, tensor in state.items():
            by_address.setdefault(place_of(tensor), (folder, saved_name))  # tied: the first wins
    names, folders = {}, {}
    for name, tensor in tensors.items():
        folder, saved_name = by_address.get(place_of(tensor), ("", name))
        if saved_name != name:
            names[name] = saved_name
        if folder:
            folders[name] = folder
    return names, folders


def _acceptable_to_syncer(texts: Mapping[str, str]) -> dict[str, str]:
    """Drop the files that are too large or invalid. The syncer would refuse a site that sent
    them.
    """
    accepted: dict[str, str] = {}
    room_bytes = MODEL_FILES_BYTES * 3 // 4  # the rest is for the names of tensors
    smallest_first = sorted(texts, key=lambda name: len(texts[name]))
    for name in smallest_first[:MAX_FILES]:
        with _warn_if_fails(name):
            body = msgspec.json.encode(ModelFiles({name: texts[name]}))
            if len(body) > room_bytes:
                raise ValueError("it is too large")
            model_files_in(body)  # the syncer's own check, which raises for an invalid file
            accepted[name] = texts[name]
            room_bytes -= len(body)
    return accepted


def _save_transformers_configs(model: Any, out: Path) -> Mapping[str, Tensor]:
    """Write the config files of a transformers or PEFT model to `out`. Returns the state dict that
    the library would save.
    """
    state = dict(model.state_dict(keep_vars=True))
    if hasattr(model, "peft_config"):
        from peft import get_peft_model_state_dict

        is_wrapper = hasattr(model, "get_base_model")  # otherwise `add_adapter` was used
        adapter = model.active_adapter if is_wrapper else model.active_adapters()[0]
        model.peft_config[adapter].save_pretrained(out)
        state = get_peft_model_state_dict(model, state, adapter, save_embedding_layers=False)
        if is_wrapper:
            model = model.get_base_model()
        else:  # use the names that the wrapper would have given
            state = {f"base_model.model.{name}": tensor for name, tensor in state.items()}
    if _is_a(model, "PreTrainedModel"):  # adapters too: the base config gives the number of labels
        # `fully_shard` has renamed the class, as to FSDPLlamaForCausalLM.
        model.config.architectures = [type(model).__name__.removeprefix("FSDP")]
        model.config.save_pretrained(out)
        if getattr(model, "generation_config", None) is not None:
            # `save_pretrained` refuses settings that older models have, such as an unused `top_p`.
            with _warn_if_fails("its settings for generating"):
                model.generation_config.to_json_file(out / "generation_config.json")
    return state


def _save_diffusers_configs(model: Any, out: Path) -> Mapping[str, Tensor]:
    """Write the config files of a diffusers model to `out`. Returns the state dict that the library
    would save. A LoRA's names start with "unet" or "transformer", as a pipeline expects.
    """
    state = dict(model.state_dict(keep_vars=True))
    (out / "config.json").write_text(model.to_json_string(), encoding="utf-8")
    if not hasattr(model, "peft_config"):
        return state
    from peft import get_peft_model_state_dict

    adapter = next(iter(model.peft_config))
    model.peft_config[adapter].save_pretrained(out)
    state = get_peft_model_state_dict(model, state, adapter, save_embedding_layers=False)
    part = "unet" if "UNet" in type(model).__name__ else "transformer"
    return {f"{part}.{name}": tensor for name, tensor in state.items()}


def _save_sentence_layers(model: Any, out: Path) -> _StateByFolder:
    """Write the config files of a sentence-transformers model to `out`. Its own `save` would also
    write all weights. Returns the state dict of each layer, by subfolder.
    """
    layers = []
    states: _StateByFolder = {}
    for number, (name, layer) in enumerate(model.named_children()):
        is_first = number == 0  # the transformer. The others go into folders such as "1_Pooling"
        folder = "" if is_first else f"{number}_{type(layer).__name__}"
        (out / folder).mkdir(exist_ok=True)
        if hasattr(layer, "get_config_dict"):
            file = "sentence_bert_config.json" if is_first else "config.json"
            (out / folder / file).write_text(json.dumps(layer.get_config_dict()))
        layers.append({"idx": number, "name": name, "path": folder, "type": _class_of(layer)})
        states[folder] = dict(layer.state_dict(keep_vars=True))
    (out / "modules.json").write_text(json.dumps(layers, indent=2))
    keys = ("prompts", "default_prompt_name", "similarity_fn_name")
    settings = {key: getattr(model, key) for key in keys if hasattr(model, key)}
    settings |= getattr(model, "_get_model_config", dict)()  # newer versions have more
    (out / "config_sentence_transformers.json").write_text(json.dumps(settings, indent=2))
    return states


def _hub_name(name_or_path: str) -> str:
    """The model's name on the Hub, or empty. A local path means nothing on other machines."""
    cached = _IN_HUB_CACHE.search(name_or_path)
    if cached:
        return cached[1].replace("--", "/")
    return name_or_path if is_hub_name(name_or_path) and not Path(name_or_path).exists() else ""


def _is_library_model(module: nn.Module) -> bool:
    # Go by class: wrappers forward attributes such as `config` to the model that they wrap.
    is_transformer = _is_a(module, "PreTrainedModel") or _is_a(module, "PeftModel")
    return is_transformer or _is_diffusers_model(module) or _is_sentence_model(module)


def _is_diffusers_model(module: nn.Module) -> bool:
    return _is_a(module, "ModelMixin") and _is_a(module, "ConfigMixin")


def _is_sentence_model(module: nn.Module) -> bool:
    """Whether this is a transformer followed only by built-in layers of sentence-transformers."""
    if not isinstance(module, nn.Sequential) or not hasattr(next(iter(module), None), "auto_model"):
        return False
    return all(is_sentence_layer(_class_of(layer)) for layer in module)


def _class_of(module: nn.Module) -> str:
    return f"{type(module).__module__}.{type(module).__name__}"


def _is_a(module: nn.Module, name: str) -> bool:
    """Like `isinstance`, but by class name, so that the library needn't be imported."""
    return any(kind.__name__ == name for kind in type(module).__mro__)


def _num_parameters(module: nn.Module) -> int:
    return sum(1 for _ in module.parameters())
