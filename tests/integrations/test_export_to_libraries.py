"""An export either computes what the trained model does, or does not load with its library."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from torch import nn

from atoll.common.protocol.sanitize import model_files_in
from atoll.core.settings import SettingsError
from atoll.launcher.model.export import write_model
from atoll.launcher.model.parameters import Parameters
from atoll.learner.model_files import files_of
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
FOLDER = Path("path/of/this/folder")
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "reef", "sand"]
IDS = torch.tensor([[2, 5, 6, 3]])


@pytest.fixture
def transformers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The library, with a small BERT in its cache under the name some/bert."""
    transformers = pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "hub/models--some--bert"
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text(40 * "a")
    sizes = {"vocab_size": 7, "hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 1}
    config = transformers.BertConfig(**sizes, intermediate_size=8, initializer_range=0.5)
    tokenizer = transformers.BertTokenizer({word: number for number, word in enumerate(WORDS)})
    model = transformers.BertModel(config)
    for folder in (repository / "snapshots" / (40 * "a"), tmp_path / "local"):
        model.save_pretrained(folder)
        tokenizer.save_pretrained(folder)
    return transformers


def trained(model: nn.Module) -> Parameters:
    """Change the model as training would. Returns what an export gets from the run."""
    tensors = tensors_of(model.eval())
    for each in tensors.values():
        each.data.add_(torch.randn_like(each), alpha=0.1)
    files = model_files_in(msgspec.json.encode(files_of(model, tensors)))
    return Parameters("reef", Layout.from_module(model, 1), tensors, (3,), "syncer", files)


def as_the_readme_says() -> Any:
    code = (FOLDER / "README.md").read_text().split("```")[1]
    assert "from atoll" not in code, "the model has to load without Atoll"
    exec(code.removeprefix("python"), found := {})
    return found["model"].eval()


def classifier(transformers: Any, base: str, dtype: torch.dtype = torch.float32) -> Any:
    model = transformers.BertForSequenceClassification.from_pretrained(base, num_labels=3).to(dtype)
    model.bert.requires_grad_(False).encoder.layer[1].requires_grad_(True)
    return model


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_partly_frozen_model_is_complete(transformers, monkeypatch, dtype):
    monkeypatch.setattr("atoll.launcher.model.export.SHARD_BYTES", 5000)
    model = classifier(transformers, "some/bert", dtype)
    write_model(FOLDER, trained(model))
    assert (FOLDER / "model.safetensors.index.json").exists()
    torch.testing.assert_close(as_the_readme_says().to(dtype)(IDS).logits, model(IDS).logits)


def test_partial_export_only_loads_on_top_of_its_base(transformers):
    model = classifier(transformers, "some/bert")
    write_model(FOLDER, trained(model), partial=True)
    with pytest.raises(OSError, match="no file named"):
        type(model).from_pretrained(FOLDER)
    torch.testing.assert_close(as_the_readme_says()(IDS).logits, model(IDS).logits)


def test_only_the_user_can_name_a_local_base(transformers):
    model = classifier(transformers, "local")
    parameters = trained(model)
    with pytest.raises(SettingsError, match="Use --base with the folder"):
        write_model(FOLDER, parameters)
    msgspec.structs.force_setattr(parameters.files, "base", "local")
    with pytest.raises(SettingsError, match="can't download the base model local"):
        write_model(FOLDER, parameters)
    write_model(FOLDER, parameters, base="local")
    torch.testing.assert_close(as_the_readme_says()(IDS).logits, model(IDS).logits)


def test_adapter_stays_an_adapter(transformers):
    peft = pytest.importorskip("peft")
    base = transformers.BertForSequenceClassification.from_pretrained("some/bert", num_labels=3)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS"))
    write_model(FOLDER, trained(model))
    assert [each.name for each in FOLDER.glob("*.safetensors")] == ["adapter_model.safetensors"]
    assert json.loads((FOLDER / "atoll.json").read_text())["base"] == "some/bert"
    torch.testing.assert_close(as_the_readme_says()(IDS).logits, model(IDS).logits)


@pytest.mark.parametrize("with_adapter", [False, True])
def test_sentence_model_keeps_its_layers_and_prompts(transformers, with_adapter):
    sentences = pytest.importorskip("sentence_transformers")
    prompts = {"prompts": {"query": "sand "}, "default_prompt_name": "query"}
    model = sentences.SentenceTransformer("some/bert", device="cpu", **prompts)
    layers = sentences.sentence_transformer.modules
    model.extend([layers.Dense(8, 6), layers.Dense(6, 4), layers.Normalize()])
    model[0].auto_model.embeddings.requires_grad_(False)
    if with_adapter:
        model.add_adapter(pytest.importorskip("peft").LoraConfig())
    write_model(FOLDER, trained(model))
    texts = ["reef sand", "reef"]
    assert as_the_readme_says().encode(texts) == pytest.approx(model.encode(texts), abs=1e-6)


@pytest.mark.parametrize("with_lora", [False, True])
def test_diffusers_loads_a_model_and_a_lora(transformers, with_lora):
    diffusers, peft = pytest.importorskip("diffusers"), pytest.importorskip("peft")
    blocks = {"down_block_types": ["CrossAttnDownBlock2D"], "up_block_types": ["UpBlock2D"]}
    sizes = {"block_out_channels": [8], "norm_num_groups": 2, "cross_attention_dim": 8}
    model = diffusers.UNet2DConditionModel(4, **blocks, **sizes)
    base, inputs = copy.deepcopy(model), (torch.randn(1, 4, 4, 4), 7, torch.randn(1, 2, 8))
    if with_lora:
        model.add_adapter(peft.LoraConfig(r=2, lora_alpha=12, target_modules=["to_q", "to_v"]))
    write_model(FOLDER, trained(model))
    if with_lora:
        scheduler = diffusers.DDIMScheduler(steps_offset=1, clip_sample=False)
        parts = (None, None, None, base, scheduler, None, None)
        pipeline = diffusers.StableDiffusionPipeline(*parts, requires_safety_checker=False)
        pipeline.load_lora_weights(str(FOLDER), weight_name="pytorch_lora_weights.safetensors")
    loaded = base if with_lora else as_the_readme_says()
    torch.testing.assert_close(loaded(*inputs).sample, model(*inputs).sample)
