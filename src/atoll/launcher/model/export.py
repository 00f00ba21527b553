"""Exports the merged model as a folder: the weights, and what its library needs to load them.

`atoll export` and `atoll down` call this. The configuration and the tokenizer are the files that a
learner sent. Without them, the folder contains only the weights, and its README says how to load
them.

An export either loads as the trained model, or doesn't load at all. Frozen tensors are copied from
the base model, and an adapter (such as a LoRA) is exported as an adapter. Incomplete weights get a
file name that no library loads automatically. If the export fails, no folder is left behind.

Tensors are read one at a time, and at most one shard (one file of weights) is in memory.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from atoll.common.protocol.model_files import BASE, ModelFiles
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import whole_folder
from atoll.launcher.model.base_model import frozen_tensors
from atoll.launcher.model.parameters import LazyTensors, MovedOnError, Parameters, parameters_at

SHARD_BYTES = 2 * 10**9
"""The maximum size of one file of weights, unless a single tensor is larger."""
WHOLE, ADAPTER, PARTIAL = "model", "adapter_model", "trained_only"
DIFFUSERS_WHOLE, DIFFUSERS_LORA = "diffusion_pytorch_model", "pytorch_lora_weights"
"""The *stems* of the weight files: their names without `.safetensors`."""
NUM_RESTARTS = 2
"""How often an export restarts because the run has deleted the version that was being read."""
Named = Iterable[tuple[str, Tensor]]

log = logging.getLogger("atoll.export")


@dataclass(frozen=True, slots=True)
class Exported:
    """Describes an exported folder, for the message to the user."""

    loader: str
    """The name of the function that loads the folder; empty if no library function does."""
    is_partial: bool = False
    """Whether frozen tensors are missing. This is False for an adapter, which never has them."""


def export_run(
    run: Path, snapshot: int | None, out: Path, base: str, partial: bool, fp32: bool = False
) -> tuple[Parameters, Exported]:
    """Read a run's model and write it to `out`. See `parameters_at` and `write_model`."""
    for _ in range(NUM_RESTARTS):
        parameters = parameters_at(run, snapshot, fp32)
        try:
            return parameters, write_model(out, parameters, base, partial)
        except MovedOnError:
            log.warning("the run has moved on during the export; starting with its newest model")
    parameters = parameters_at(run, snapshot, fp32)
    return parameters, write_model(out, parameters, base, partial)


def write_model(
    out: Path, parameters: Parameters, base: str = "", partial: bool = False
) -> Exported:
    """Write the model to the new folder `out`.

    `base` is the user's name or path for the base model, if any. With `partial`, frozen tensors are
    left out.
    """
    torch.set_num_threads(1)  # while training runs, more threads would mostly wait for each other
    with whole_folder(out, "--out") as folder:
        exported = _write_files(folder, parameters, base, partial)
        is_whole = not exported.is_partial and not parameters.files.is_adapter
        origin = {
            "run": parameters.run,
            "layout": parameters.layout.fingerprint(),
            "versions": list(parameters.versions),
            "base": base or parameters.files.base,
            "left_out_because_frozen": [] if is_whole else sorted(parameters.layout.frozen_digests),
        }
        _write_json(folder / "atoll.json", origin)
    return exported


def write_verified(
    out: Path, parameters: Parameters, base: str = "", partial: bool = False
) -> None:
    """Call `write_model`, then read the files back to verify them.

    Raises SettingsError unless the files hold every tensor of the run, exactly as it was
    downloaded.
    """
    expected = Counter[bytes]()

    def read_and_note(name: str) -> Tensor:
        tensor = parameters.tensors[name]
        expected[_digest(tensor)] += 1
        return tensor

    noted = LazyTensors(parameters.tensors, read_and_note)
    write_model(out, replace(parameters, tensors=noted), base, partial)
    num_wrong = len(parameters.tensors) - expected.total()
    for path in out.rglob("*.safetensors"):
        with suppress(SafetensorError), safe_open(path, "pt") as file:
            expected -= Counter(_digest(file.get_tensor(name)) for name in file.keys())  # noqa: SIM118
    num_wrong += expected.total()
    if num_wrong:
        raise SettingsError(f"{num_wrong} tensors in {out} are damaged: use another disk for --out")


def _digest(tensor: Tensor) -> bytes:
    return hashlib.sha256(tensor.contiguous().view(-1).view(torch.uint8).numpy().data).digest()


def _write_files(folder: Path, parameters: Parameters, base: str, partial: bool) -> Exported:
    """Write the weights, the library's files and the README."""
    files, frozen = parameters.files, parameters.layout.frozen_digests
    has_library = "config.json" in files.texts or files.is_adapter
    tensors: Named = parameters.tensors.items()
    stem = ADAPTER if files.is_adapter else WHOLE
    if files.diffusers_class:
        stem = DIFFUSERS_LORA if files.is_adapter else DIFFUSERS_WHOLE
    if frozen and not files.is_adapter:
        knows_base = base or (has_library and not files.diffusers_class)
        if partial or not knows_base:
            stem = PARTIAL
        else:  # the base model first, so that a wrong one is noticed early
            tensors = chain(frozen_tensors(frozen, files.base, base), tensors)
    base = base or files.base
    for name, text in files.texts.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    if files.is_adapter and "config.json" in files.texts:
        # With a config.json, transformers would look for the base model's weights in this folder.
        (folder / "config.json").rename(folder / "base_config.json")
    if files.is_adapter and base:
        settings = json.loads(files.texts["adapter_config.json"])
        _write_json(folder / "adapter_config.json", {**settings, BASE: base})

    layers: dict[str, dict[str, Tensor]] = {}  # of sentence-transformers; they are small

    def outside_layers() -> Iterator[tuple[str, Tensor]]:
        for name, tensor in tensors:
            if name in files.folders:
                layers.setdefault(files.folders[name], {})[files.names.get(name, name)] = tensor
            else:
                yield files.names.get(name, name), tensor

    if stem == ADAPTER:  # PEFT can't load shards
        _write_weights(folder / f"{ADAPTER}.safetensors", dict(outside_layers()))
    elif stem == DIFFUSERS_LORA:
        lora = dict(outside_layers())
        _write_weights(folder / f"{stem}.safetensors", lora, _lora_metadata(files, lora))
    else:
        _write_shards(folder, stem, outside_layers())
    for name, layer in layers.items():
        (folder / name).mkdir(exist_ok=True)
        layer_stem = PARTIAL if stem == PARTIAL else WHOLE
        _write_weights(folder / name / f"{layer_stem}.safetensors", layer)
    remark, code, loader = _how_to_load(files, stem)
    code = code.format(
        base=base or "path/of/the/base/model",
        architecture=files.architecture,
        processor=_load_processor(files),
    )
    readme = README.format(
        run=parameters.run, share=parameters.training_in_model, remark=remark, code=code
    )
    (folder / "README.md").write_text(readme, encoding="utf-8")
    return Exported(loader, stem == PARTIAL)


def _lora_metadata(files: ModelFiles, lora: Mapping[str, Tensor]) -> dict[str, str]:
    """The adapter's settings as diffusers stores them. Without them, it would guess alpha."""
    part = next(iter(lora)).partition(".")[0]
    settings = json.loads(files.texts["adapter_config.json"])
    named = {f"{part}.{key}": value for key, value in settings.items()}
    return {"lora_adapter_metadata": json.dumps(named)}


def _how_to_load(files: ModelFiles, stem: str) -> tuple[str, str, str]:
    """Return the README's remark, its code template, and the name of the loading function."""
    has_library = "config.json" in files.texts or files.is_adapter
    if stem == PARTIAL and has_library and not files.diffusers_class:
        return REMARK_PARTIAL, LOAD_BASE + LOAD_TENSORS, ""
    if stem == PARTIAL:
        return REMARK_OWN + REMARK_PARTIAL, LOAD_TENSORS, ""
    if not has_library:
        return REMARK_OWN, LOAD_TENSORS, ""
    if stem == DIFFUSERS_LORA:
        return "This is a LoRA.", LOAD_DIFFUSERS_LORA, "load_lora_weights"
    if stem == DIFFUSERS_WHOLE:
        loader = f"{files.diffusers_class}.from_pretrained"
        remark = "These are the trained weights, not a moving average of them."
        return remark, f"import diffusers\n\nmodel = diffusers.{loader}(folder)", loader
    if files.sentence_class:
        code = f"model = sentence_transformers.{files.sentence_class}(folder)"
        return "", f"import sentence_transformers\n\n{code}", files.sentence_class
    if stem == ADAPTER:
        return REMARK_ADAPTER, LOAD_ADAPTER, "PeftModel.from_pretrained"
    loader = f"{files.architecture}.from_pretrained"
    code = f"model = transformers.{loader}(folder)\n{{processor}}"
    return "", f"import transformers\n\n{code}", loader


def _load_processor(files: ModelFiles) -> str:
    """The README's line that loads the tokenizer, or the image or audio processor."""
    found = [loads for name, loads in PROCESSORS.items() if name in files.texts]
    line = f"{found[0]}.from_pretrained(folder)" if found else NO_TOKENIZER
    if "feature_extractor_type" in files.texts.get("preprocessor_config.json", ""):  # for audio
        return line.replace("AutoImageProcessor", "AutoFeatureExtractor")
    return line


def _write_shards(folder: Path, stem: str, tensors: Named) -> None:
    """Write the weights as one file, or as several with an index, named as in transformers."""
    shard: dict[str, Tensor] = {}
    numbers: dict[str, int] = {}
    number, shard_bytes, total_bytes = 1, 0, 0
    for name, tensor in tensors:
        if shard and shard_bytes + tensor.nbytes > SHARD_BYTES:
            _write_weights(folder / f"{number}.part", shard)
            shard, shard_bytes = {}, 0
            number += 1
        shard[name] = tensor.contiguous()
        numbers[name] = number
        shard_bytes += tensor.nbytes
        total_bytes += tensor.nbytes
    if number == 1:
        _write_weights(folder / f"{stem}.safetensors", shard)
        return
    _write_weights(folder / f"{number}.part", shard)
    files = {n: f"{stem}-{n:05}-of-{number:05}.safetensors" for n in range(1, number + 1)}
    for part, file in files.items():  # the names include the number of shards, known only now
        (folder / f"{part}.part").rename(folder / file)
    weight_map = {name: files[part] for name, part in numbers.items()}
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    _write_json(folder / f"{stem}.safetensors.index.json", index)


def _write_weights(
    path: Path, tensors: dict[str, Tensor], metadata: Mapping[str, str] = {}
) -> None:
    try:
        save_file(tensors, path, {"format": "pt", **metadata})
    except SafetensorError as error:  # disk errors are wrapped in this
        raise SettingsError(f"can't write the weights ({error}): use another --out") from error
    # safetensors makes the file private. Use the umask instead, as the new folder did.
    with suppress(OSError):  # network shares and mounted buckets may not allow chmod
        path.chmod(path.parent.stat().st_mode & 0o666)


def _write_json(path: Path, content: dict[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")


PROCESSORS = {
    "processor_config.json": "processor = transformers.AutoProcessor",
    "preprocessor_config.json": "processor = transformers.AutoImageProcessor",
    "tokenizer_config.json": "tokenizer = transformers.AutoTokenizer",
}
"""The class that loads each file. Processors come first, since they may include a tokenizer."""
NO_TOKENIZER = "# The tokenizer isn't here: load it from where your training script does."
README = """\
# {run}

Trained with Atoll. This model has {share}. {remark}

```python
folder = "path/of/this/folder"

{code}
```

`atoll.json` records the run, the version of the model, and the names of any missing tensors.
"""
REMARK_ADAPTER = (
    "This is an adapter. If `transformers` reports that the base model's head is missing, ignore "
    "it: the adapter supplies it."
)
REMARK_OWN = (
    "The tensors have your model's own names. Tied tensors are stored once. Build `model` with the "
    "settings that it was trained with: the weights don't record LoRA's alpha, say."
)
REMARK_PARTIAL = """

**This isn't the whole model.** The frozen tensors are missing, so first load the base model that
the sites loaded. The code below can't tell if it is another one. Unless they are quantized, you can
add the frozen tensors with `atoll export RUN --base BASE --out WHOLE`. BASE has them as
safetensors: a file, a folder, or a name on the Hub. If `atoll down` has fetched this folder, pass
it as RUN."""
LOAD_ADAPTER = """\
import transformers
from peft import PeftModel

config = transformers.AutoConfig.from_pretrained(folder + "/base_config.json")
base = transformers.{architecture}.from_pretrained("{base}", config=config)
model = PeftModel.from_pretrained(base, folder)
{processor}"""
LOAD_DIFFUSERS_LORA = """\
import diffusers

pipeline = diffusers.DiffusionPipeline.from_pretrained("{base}")
pipeline.load_lora_weights(folder, weight_name="pytorch_lora_weights.safetensors")"""
LOAD_BASE = """\
import transformers

config = transformers.AutoConfig.from_pretrained(folder)
model = transformers.{architecture}.from_pretrained(
    "{base}", config=config, ignore_mismatched_sizes=True
)
{processor}

"""
LOAD_TENSORS = """\
from glob import glob

from safetensors.torch import load_file

files = glob(folder + "/*.safetensors")
assert files, "no weights in " + folder
for file in files:
    unknown = model.load_state_dict(load_file(file), strict=False).unexpected_keys
    assert not unknown, "this model has no tensor " + unknown[0]"""
"""Loading can't be strict, because frozen and tied tensors are missing. The assertion makes sure
that no exported tensor is skipped."""
