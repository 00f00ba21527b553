"""Exports the model as a folder: the weights, and what transformers or PEFT need to load them.

The built-in trainer's model is exported as a Llama or Mixtral model. Other models get the
configuration and the tokenizer that a learner sent. Without those, the folder contains only the
weights, and its README says how to load them. If the export fails, no folder is left behind.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from atoll.core.settings import SettingsError
from atoll.run.parameters import Parameters
from atoll.run.run_file import RunFile
from atoll.run.run_folder import whole_folder
from atoll.train.model import build_model, to_hf_config, to_hf_state
from atoll.train.settings import ModelSettings


def write_model(out: Path, parameters: Parameters, run_file: RunFile) -> str:
    """Write the folder. Returns the `from_pretrained` call that loads it, if there is one."""
    reference = run_file.train.model if run_file.names_model else None
    with whole_folder(out, "--out") as folder:
        if reference is not None:
            readme, loader = README_REFERENCE, "AutoModelForCausalLM.from_pretrained"
            _write_reference(folder, parameters, reference)
        else:
            readme, loader = _write_own(folder, parameters)
        origin = {
            "run": parameters.run,
            "layout": parameters.layout.fingerprint(),
            "versions": list(parameters.versions),
            "left_out_because_frozen": sorted(parameters.layout.frozen_digests),
        }
        _write_json(folder / "atoll.json", origin)
        text = readme.replace("{run}", parameters.run).replace("{loader}", loader)
        (folder / "README.md").write_text(text, encoding="utf-8")
    return loader


def _write_reference(folder: Path, parameters: Parameters, settings: ModelSettings) -> None:
    model = build_model(settings, 0)
    model.load_state_dict(dict(parameters.tensors), strict=not settings.tied_embedding)
    tensors = {name: tensor.contiguous() for name, tensor in to_hf_state(model).items()}
    _write_weights(folder / "model.safetensors", tensors)
    _write_json(folder / "config.json", to_hf_config(settings))
    _write_json(folder / "generation_config.json", {"do_sample": True, "temperature": 0.8})


def _write_own(folder: Path, parameters: Parameters) -> tuple[str, str]:
    """Write a model that isn't the built-in one. Returns the README, and the call that loads it."""
    files = parameters.files
    tensors = {files.names.get(name, name): each for name, each in parameters.tensors.items()}
    weights = "adapter_model.safetensors" if files.is_adapter else "model.safetensors"
    _write_weights(folder / weights, tensors)
    for name, text in files.texts.items():
        (folder / name).write_text(text, encoding="utf-8")
    if "config.json" not in files.texts and not files.is_adapter:
        return README_OWN, ""
    found = [loads for name, loads in PROCESSORS.items() if name in files.texts]
    processor = f"{found[0]}.from_pretrained(folder)" if found else NO_TOKENIZER
    if "feature_extractor_type" in files.texts.get("preprocessor_config.json", ""):  # for audio
        processor = processor.replace("AutoImageProcessor", "AutoFeatureExtractor")
    readme, loader = README_LIBRARY, f"{files.architecture}.from_pretrained"
    if files.is_adapter:
        readme, loader = README_ADAPTER, "PeftModel.from_pretrained"
    elif parameters.layout.frozen_digests:
        readme, loader = README_FROZEN, ""
    readme = readme.replace("{base}", files.base or "ITS BASE MODEL")
    readme = readme.replace("{architecture}", files.architecture)
    return readme.replace("{processor}", processor), loader


def _write_weights(path: Path, tensors: dict[str, Tensor]) -> None:
    try:
        save_file(tensors, path, {"format": "pt"})
    except SafetensorError as error:  # disk errors are wrapped in this
        raise SettingsError(f"can't write the weights ({error}): use another --out") from error
    # safetensors makes the file private. Use the umask instead, as the new folder did.
    with suppress(OSError):  # network shares and mounted buckets may not allow chmod
        path.chmod(path.parent.stat().st_mode & 0o666)


def _write_json(path: Path, content: dict[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")


README_REFERENCE = """\
# {run}

Trained with Atoll. It is a decoder that `transformers` can load:

```python
import torch
from transformers import AutoModelForCausalLM

model = AutoModelForCausalLM.from_pretrained("path/of/this/folder")
tokens = torch.tensor([list(b"import ")])
print(bytes(model.generate(tokens, max_new_tokens=40)[0].tolist()).decode(errors="replace"))
```

Each token is a byte, and byte 0 separates documents. `atoll.json` records the run and the version
of the model.
"""
PROCESSORS = {
    "processor_config.json": "processor = transformers.AutoProcessor",
    "preprocessor_config.json": "processor = transformers.AutoImageProcessor",
    "tokenizer_config.json": "tokenizer = transformers.AutoTokenizer",
}
"""The class that loads each file. Processors come first, since they may include a tokenizer."""
NO_TOKENIZER = "# The tokenizer isn't here. To include it: atoll.attach(..., tokenizer=tokenizer)"
README_LIBRARY = """\
# {run}

Trained with Atoll:

```python
import transformers

folder = "path/of/this/folder"
model = transformers.{loader}(folder)
{processor}
```

`atoll.json` records the run and the version of the model.
"""
README_ADAPTER = """\
# {run}

An adapter, trained with Atoll. Load it on top of its base model:

```python
import transformers
from peft import PeftModel

folder = "path/of/this/folder"
config = transformers.AutoConfig.from_pretrained(folder)
base = transformers.{architecture}.from_pretrained("{base}", config=config)
model = {loader}(base, folder)
{processor}
```

If `transformers` reports that the base model's head is missing, ignore it: the adapter supplies it.
`atoll.json` records the run and the version of the model.
"""
README_FROZEN = """\
# {run}

Trained with Atoll. Its frozen parameters aren't here, so load it on top of its base model:

```python
import transformers
from safetensors.torch import load_file

folder = "path/of/this/folder"
config = transformers.AutoConfig.from_pretrained(folder)
model = transformers.{architecture}.from_pretrained(
    "{base}", config=config, ignore_mismatched_sizes=True
)
model.load_state_dict(load_file(folder + "/model.safetensors"), strict=False)
{processor}
```

To save the complete model in this folder, call `model.save_pretrained(folder)`. `atoll.json`
records the run, the version of the model, and the names of the frozen tensors.
"""
README_OWN = """\
# {run}

Trained with Atoll. `model.safetensors` contains the tensors under your model's own names. Tied
tensors are stored once, and frozen ones are left out:

```python
from safetensors.torch import load_file

model.load_state_dict(load_file("model.safetensors"), strict=False)
```

`atoll.json` records the run, the version of the model, and the names of the frozen tensors.
"""
