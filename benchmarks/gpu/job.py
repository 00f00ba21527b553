"""Describes a training for `train.py`, and reads what that script has logged."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

from gpu.corpus import SMALL_VOCABULARY, VOCABULARY


class Shape(NamedTuple):
    """The size of a Llama, in the words of its config."""

    hidden_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    intermediate_size: int
    vocab_size: int
    tie_word_embeddings: bool


SHAPES = {
    "small": Shape(64, 1, 2, 2, 64, SMALL_VOCABULARY, True),
    "6M": Shape(256, 2, 4, 4, 768, VOCABULARY, True),
    "124M": Shape(768, 12, 12, 12, 2304, 50_304, True),
    "1B": Shape(2048, 16, 32, 8, 8192, 128_256, True),
    "8B": Shape(4096, 32, 32, 8, 14_336, 128_256, False),
}


@dataclass(frozen=True)
class Job:
    """One training, as on one machine."""

    shape: str
    steps: int
    batch_size: int
    length: int
    """The tokens in a sample."""
    accumulation: int = 1
    lr: float = 1e-3
    weights: Literal["float32", "bfloat16"] = "float32"
    lora_rank: int = 0
    pace_s: float = 0
    """A pause in every step: a tiny model would finish before its first merge."""
    is_checked: bool = False
    """Whether to score the model, and to note where Atoll waits for the GPU. Both take time."""
    loop: Literal["Trainer", "plain"] = "Trainer"
    feature: str = ""
    """The GPU feature that is switched on, if any. `works.py` lists them."""
    compiler: Literal["inductor", "aot_eager"] = "inductor"

    def command(self, *launcher: str) -> list[str]:
        """The command that trains. `launcher` is Python, or something like torchrun."""
        return [*launcher, str(Path(__file__).with_name("train.py")), json.dumps(asdict(self))]


def events(folder: Path, site: str, kind: str) -> list[Any]:
    """The values of one kind that a site's first process has logged, also before a restart."""
    path = folder / f"{site}.events"
    *lines, _unfinished = path.read_text().split("\n") if path.exists() else [""]
    return [value for logged, value in map(json.loads, lines) if logged == kind]
