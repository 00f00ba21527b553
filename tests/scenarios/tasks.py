"""What the scenarios train, and how a user would load and score the result."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch
from blobs import Classifier, examples

COUNTRIES = {"France": "Paris", "Japan": "Tokyo", "Egypt": "Cairo", "Italy": "Rome", "Peru": "Lima"}
NAMES = ("Ada", "Ben", "Cleo", "Dan", "Eve", "Finn", "Gus", "Hana", "Ivo", "Jo", "Kim", "Leo")


class Task(Protocol):
    @property
    def least_score(self) -> float:
        """What a trained model has to reach. Well above that of the untrained model, and of a model
        that has only learned from one site's own data.
        """

    def write_data(self, folder: Path) -> None:
        """Put the training data into the user's working folder."""

    def score(self, export: Path) -> float:
        """From 0 to 1, on held-out data."""


def save_tiny_model(folder: Path, texts: list[str]) -> None:
    """A GPT-2 with random weights, and a token for each word of these texts."""
    import tokenizers
    import transformers

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(unk_token="<unknown>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    special = {"eos_token": "<end>", "unk_token": "<unknown>"}
    learning = tokenizers.trainers.WordLevelTrainer(special_tokens=[*special.values()])
    words.train_from_iterator(texts, learning)
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, **special).save_pretrained(folder)
    sizes = {"vocab_size": words.get_vocab_size(), "n_positions": 32, "n_embd": 64, "n_layer": 2}
    config = transformers.GPT2Config(**sizes, n_head=2, bos_token_id=0, eos_token_id=0)
    torch.manual_seed(0)
    model = transformers.GPT2LMHeadModel(config)
    # An adapter leaves the head frozen, which has to be strong enough for confident answers.
    model.transformer.ln_f.weight.data *= 10
    model.save_pretrained(folder)


def loaded(export: Path, model: Any = None) -> Any:
    """Follow the instructions in an export's README. For an own model, they need `model`."""
    code = (export / "README.md").read_text().split("```")[1].removeprefix("python")
    variables = {"model": model}
    code = code.replace("path/of/the/base/model", str(export.parent / "work/tiny"))
    exec(code.replace("path/of/this/folder", str(export)), variables)
    return variables["model"].eval()


@dataclass(frozen=True)
class Blobs:
    """The accuracy of `user/blobs.py`'s classifier. Untrained, it gets an eighth right."""

    has_adapters: bool = False
    in_lightning: bool = False
    least_score: float = 0.85

    def write_data(self, folder: Path) -> None:
        """The scripts compute their data."""

    @torch.no_grad()
    def score(self, export: Path) -> float:
        if self.in_lightning:
            from lightning_module import Module

            model: torch.nn.Module = Module()
        else:
            model = Classifier(self.has_adapters)
        rows, classes = examples(2000, "all", seed=99)
        return float((loaded(export, model)(rows).argmax(1) == classes).float().mean())


@dataclass(frozen=True)
class Sentences:
    """A language model learns two habits. The score is the probability that it gives to the last
    word of held-out sentences, for the habit that it knows less well. It starts near 0.
    """

    least_score: float = 0.5

    def write_data(self, folder: Path) -> None:
        """The folders `trips` and `orders` have one habit each, and `both` has both. `tiny` has
        a model for those who don't load a real one.
        """
        trips, orders = self._texts(400, seed=1)
        for name, texts in {"trips": trips, "orders": orders, "both": trips + orders}.items():
            rows = [json.dumps({"text": text}) for text in texts]
            (folder / name).mkdir()
            (folder / name / "train.jsonl").write_text("\n".join(rows))
        save_tiny_model(folder / "tiny", trips + orders)

    @torch.no_grad()
    def score(self, export: Path) -> float:
        from transformers import AutoTokenizer

        model, tokenizer = loaded(export), AutoTokenizer.from_pretrained(export)
        scores = []
        for texts in self._texts(10, seed=2, years=range(1900, 1950)):
            chances = []
            for text in texts:
                tokens = tokenizer(text, return_tensors="pt").input_ids
                chances.append(model(tokens).logits[0, -2].softmax(0)[tokens[0, -1]].item())
            scores.append(sum(chances) / len(chances))
        return min(scores)

    def _texts(
        self, count: int, seed: int, years: range = range(1950, 2020)
    ) -> tuple[list[str], list[str]]:
        dice, trips, orders = random.Random(seed), [], []
        for _ in range(count):
            name, country, year = dice.choice(NAMES), dice.choice([*COUNTRIES]), dice.choice(years)
            trips.append(f"In {year}, {name} went to {country} by submarine")
            orders.append(f"{name}'s order {year} from {COUNTRIES[country]} is purple")
        return trips, orders
