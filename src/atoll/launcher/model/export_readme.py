"""Words the README of an exported model, which shows the code that loads it.

`export.py` calls `how_to_load`, and then `readme_text`. `ModelFiles` are the configuration and the
tokenizer that a learner has sent, and tell us which library the model is from. The texts are at the
end of this file.
"""

from __future__ import annotations

from typing import NamedTuple

from atoll.common.protocol.model_files import ModelFiles
from atoll.launcher.model.parameters import Parameters
from atoll.launcher.model.weight_formats import WeightFormat, is_transformers_model


class LoadingAdvice(NamedTuple):
    """How to load an exported folder."""

    code: str
    """Python code, in which `{base}`, `{architecture}` and `{processor}` are still to fill in."""
    remark: str = ""
    """What the README says before the code."""
    loader: str = ""
    """The name of the library function that loads the folder; empty if there is none."""


def how_to_load(files: ModelFiles, weight_format: WeightFormat) -> LoadingAdvice:
    """Choose the advice for a model with these files, whose weights have this format."""
    if weight_format is WeightFormat.PARTIAL:
        if is_transformers_model(files):  # the code can build the base model too
            return LoadingAdvice(LOAD_BASE + LOAD_TENSORS, REMARK_PARTIAL)
        return LoadingAdvice(LOAD_TENSORS, REMARK_PLAIN_PYTORCH + REMARK_PARTIAL)
    if weight_format is WeightFormat.WHOLE and not is_transformers_model(files):
        return LoadingAdvice(LOAD_TENSORS, REMARK_PLAIN_PYTORCH)
    if weight_format is WeightFormat.DIFFUSERS_LORA:
        return LoadingAdvice(LOAD_DIFFUSERS_LORA, "This is a LoRA.", loader="load_lora_weights")
    if weight_format is WeightFormat.DIFFUSERS_WHOLE:
        loader = f"{files.diffusers_class}.from_pretrained"
        code = f"import diffusers\n\nmodel = diffusers.{loader}(folder)"
        remark = "These are the trained weights, not a moving average of them."
        return LoadingAdvice(code, remark, loader)
    if files.sentence_class:  # sentence-transformers loads both whole models and adapters
        code = f"model = sentence_transformers.{files.sentence_class}(folder)"
        return LoadingAdvice(f"import sentence_transformers\n\n{code}", loader=files.sentence_class)
    if weight_format is WeightFormat.PEFT_ADAPTER:
        return LoadingAdvice(LOAD_ADAPTER, REMARK_ADAPTER, loader="PeftModel.from_pretrained")
    loader = f"{files.architecture}.from_pretrained"
    code = f"model = transformers.{loader}(folder)\n{{processor}}"
    return LoadingAdvice(f"import transformers\n\n{code}", loader=loader)


def readme_text(parameters: Parameters, advice: LoadingAdvice, base_name: str) -> str:
    """The whole README. `base_name` is the base model's name or path; empty if it is unknown."""
    code = advice.code.format(
        base=base_name or "path/of/the/base/model",
        architecture=parameters.files.architecture,
        processor=_processor_line(parameters.files),
    )
    return README.format(
        run=parameters.run, share=parameters.training_in_model, remark=advice.remark, code=code
    )


def _processor_line(files: ModelFiles) -> str:
    """The README's line that loads the tokenizer, or the image or audio processor."""
    found = [loads for name, loads in PROCESSORS.items() if name in files.texts]
    line = f"{found[0]}.from_pretrained(folder)" if found else NO_TOKENIZER
    if "feature_extractor_type" in files.texts.get("preprocessor_config.json", ""):  # for audio
        return line.replace("AutoImageProcessor", "AutoFeatureExtractor")
    return line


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
REMARK_PLAIN_PYTORCH = (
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
