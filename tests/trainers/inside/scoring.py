"""For each row's `score.py`, which runs in the trainer's environment and the row's working folder.

It is given the untrained model, the export, and what the trainer has saved. It loads each with the
trainer's library, and returns a loss for every held-out row.
"""

from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

INPUTS = Path("inputs")
UNTRAINED = "untrained"
ALPACA = (
    "Below is an instruction that describes a task. Write a response that appropriately completes "
    "the request.\n\n### Instruction:\n{}\n\n### Response:\n"
)


def main(losses_of: Callable[[Path | None], Tensor]) -> None:
    """`score.py RESULT PATH...`. `losses_of` gets None in place of the path `untrained`."""
    result, *paths = sys.argv[1:]
    losses = {}
    for path in paths:
        torch.manual_seed(0)
        with torch.no_grad():
            losses[path] = losses_of(None if path == UNTRAINED else Path(path)).tolist()
    Path(result).write_text(json.dumps(losses))


def note_weights(model: nn.Module) -> None:
    """Append a digest of a loaded model's parameters to weights.txt."""
    digest = hashlib.sha256(
        b"".join(each.detach().numpy().tobytes() for each in model.parameters())
    )
    with Path("weights.txt").open("a") as file:
        print(digest.hexdigest(), file=file)


def held_out_texts() -> list[dict[str, str]]:
    return [json.loads(line) for line in (INPUTS / "held_out.jsonl").read_text().splitlines()]


def answer_losses(logits_of: Callable[[Tensor], Tensor], prompt: str) -> Tensor:
    """The loss of each description, after the trainer's prompt with the function's name in it."""
    from tokenizers import Tokenizer

    tokenizer, losses = Tokenizer.from_file(str(INPUTS / "llama/tokenizer.json")), []
    for row in held_out_texts():
        asked = tokenizer.encode(prompt.format(row["instruction"])).ids
        answer = tokenizer.encode(row["output"] + "</s>").ids
        logits = logits_of(torch.tensor([asked + answer[:-1]]))[0, -len(answer) :]
        losses.append(cross_entropy(logits.float().cpu(), torch.tensor(answer)))
    return torch.stack(losses)


def peft_losses(adapter: Path | None, prompt: str) -> Tensor:
    """For the trainers that save an adapter of PEFT."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(INPUTS / "llama", dtype=torch.float32)
    if adapter is not None:
        model = PeftModel.from_pretrained(model, adapter)
    return answer_losses(lambda tokens: model(tokens).logits, prompt)


def digit_losses(
    logits_of: Callable[[Tensor], Tensor], transform: Callable[[Any], Tensor]
) -> Tensor:
    from PIL import Image

    files = sorted(INPUTS.glob("digits/val/*/*.png"))
    pictures = torch.stack([transform(Image.open(file)) for file in files])
    digits = torch.tensor([int(file.parent.name) for file in files])
    return cross_entropy(logits_of(pictures), digits, reduction="none")


def is_export(path: Path) -> bool:
    return (path / "atoll.json").exists()


def load_export(model: nn.Module, export: Path) -> None:
    """As the export's README says, for a model whose library has no format of its own."""
    (file,) = export.glob("*.safetensors")
    assert not model.load_state_dict(load_file(file), strict=False).unexpected_keys


def last_of(checkpoints: Iterable[Path]) -> Path:
    """Among folders with names such as `checkpoint-50`."""
    return max(checkpoints, key=lambda path: int(path.name.rpartition("-")[2]))
