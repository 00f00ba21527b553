"""`atoll plan` counts a model's parameters from its config, as transformers and peft would."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.core.settings import SettingsError
from atoll.simulator.prediction_input import setup_from

pytestmark = pytest.mark.slow
SITES = [{"name": "a", "step_s": 1}]


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_counts_agree_with_the_real_model(kind: str, tmp_path: Path) -> None:
    import peft
    import transformers

    sizes = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4, "vocab_size": 99}
    config = transformers.AutoConfig.for_model(kind, **sizes)
    model = transformers.AutoModelForCausalLM.from_config(config)
    model.save_pretrained(tmp_path)
    whole = setup_from({"model": str(tmp_path), "site": SITES})
    assert (whole.params, whole.pretrained) == (model.num_parameters(), True)

    (tmp_path / "model.safetensors").unlink()
    assert not setup_from({"model": str(tmp_path), "site": SITES}).pretrained
    lora = peft.LoraConfig(r=4, target_modules="all-linear", fan_in_fan_out=kind == "gpt2")
    trained, _ = peft.get_peft_model(model, lora).get_nb_trainable_parameters()
    assert setup_from({"model": str(tmp_path), "lora_rank": 4, "site": SITES}).params == trained


def test_directory_without_a_config_is_refused_with_a_fix(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="--params"):
        setup_from({"model": str(tmp_path), "site": SITES})
    with pytest.raises(SettingsError, match="doesn't exist"):
        setup_from({"model": str(tmp_path / "missing"), "site": SITES})
