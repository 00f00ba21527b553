"""The files that an export has besides its weights. None of them may keep a site from training."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from torch import nn

from atoll.common.protocol.sanitize import model_files_in
from atoll.learner.model_files import files_of
from atoll.tensors.describe import tensors_of


def refuse(*_: object) -> None:
    raise ValueError("it is invalid")


def saving(**texts: str) -> SimpleNamespace:
    def save_pretrained(folder: Path) -> None:
        for name, text in texts.items():
            (folder / f"{name}.json").write_text(text)

    return SimpleNamespace(save_pretrained=save_pretrained)


class PreTrainedModel(nn.Linear):
    """Atoll goes by the name of the class."""

    config = saving(config="{}")
    generation_config = SimpleNamespace(
        save_pretrained=refuse, to_json_file=lambda path: path.write_text("{}")
    )


@pytest.mark.parametrize(
    "tokenizer",
    [SimpleNamespace(save_pretrained=refuse), saving(vocab="{"), saving(**{"a b": "{}"})],
    ids=["raises", "invalid", "odd name"],
)
def test_file_that_cannot_be_had_is_left_out(
    tokenizer: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    model = PreTrainedModel(2, 2)
    files = model_files_in(msgspec.json.encode(files_of(model, tensors_of(model), tokenizer)))
    assert set(files.texts) == {"config.json", "generation_config.json"}
    assert "will lack" in caplog.text


def test_model_whose_config_cannot_be_saved_still_has_its_weights() -> None:
    model = PreTrainedModel(2, 2)
    model.config = SimpleNamespace(save_pretrained=refuse)
    files = files_of(model, tensors_of(model))
    assert not files.texts and set(files.dtypes) == {"weight", "bias"}
