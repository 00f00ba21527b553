"""What it costs if some learners train their adapters on a quantized base model.

A small language model is trained on Python's standard library. Then two learners fine-tune it with
LoRA on documentation, and their adapters are merged as in a run. In each row of the results, the
learners have their base in other precisions. The merged adapter is tested on held-out text, with
the base as it was stored and with the one in 4 bits. This needs `pip install '.[hf]'
bitsandbytes`, but no GPU.
"""

from __future__ import annotations

import sysconfig
import tempfile
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from transformers import (
    AutoModelForCausalLM,
    BitsAndBytesConfig,
    LlamaConfig,
    LlamaForCausalLM,
    logging,
)

from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.layout import Layout
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.settings import MergeSettings
from common import parser_of, write_results
from in_memory import Displacement, FragmentMerger

CONTEXT, BATCH = 32, 32
BASE_STEPS, H, ROUNDS = 400, 15, 6
BITS: dict[str, dict[str, Any]] = {
    "stored": {},
    "8 bits": {"load_in_8bit": True},
    "4 bits": {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4"},
}
ROWS = {
    "both as stored": ["stored", "stored"],
    "one in 8 bits": ["stored", "8 bits"],
    "one in 4 bits": ["stored", "4 bits"],
    "both in 4 bits": ["4 bits", "4 bits"],
}


def text_of(*files: Path) -> Tensor:
    return torch.frombuffer(
        bytearray(b"".join(each.read_bytes() for each in files)), dtype=torch.uint8
    )


def batch_of(text: Tensor, dice: torch.Generator) -> dict[str, Tensor]:
    at = torch.randint(len(text) - CONTEXT, (BATCH, 1), generator=dice) + torch.arange(CONTEXT)
    return {"input_ids": text[at].long(), "labels": text[at].long()}


def train(
    model: nn.Module, optimizer: torch.optim.Optimizer, batches: list[dict[str, Tensor]]
) -> None:
    for batch in batches:
        model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def make_base(folder: str, text: Tensor, seed: int) -> None:
    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=256, hidden_size=64, intermediate_size=192, num_hidden_layers=1,
        num_attention_heads=4, max_position_embeddings=CONTEXT,
    )  # fmt: skip
    model, dice = LlamaForCausalLM(config), torch.Generator().manual_seed(seed)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    train(model, optimizer, [batch_of(text, dice) for _ in range(BASE_STEPS)])
    model.bfloat16().save_pretrained(folder)


def tuned_from(folder: str, bits: str) -> Any:
    """The base with a new adapter, which is the same at every learner."""
    options: dict[str, Any] = {"dtype": torch.float32, "device_map": "cpu"}
    if BITS[bits]:
        options["quantization_config"] = BitsAndBytesConfig(**BITS[bits])
    model = AutoModelForCausalLM.from_pretrained(folder, **options)
    torch.manual_seed(0)
    return get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))


@torch.no_grad()
def loss_of(model: nn.Module, text: Tensor) -> float:
    dice = torch.Generator().manual_seed(0)
    return mean(float(model(**batch_of(text, dice)).loss) for _ in range(4))


def tune_together(folder: str, bases: list[str], text: Tensor, seed: int) -> Tensor:
    """Train a learner on each base. Returns the merged adapter."""
    models = [tuned_from(folder, bits) for bits in bases]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=2e-3) for model in models]
    dice = [torch.Generator().manual_seed(100 * seed + number) for number in range(len(models))]
    layouts = [Layout.from_module(model, 1) for model in models]
    layout, run = layouts[0], tensors_of(models[0])
    assert all(each.beside(layout) == layout for each in layouts), "they may train together"
    merger = FragmentMerger(layout.fragments[0], MergeSettings())
    state = merger.initial(gather(layout, 0, run))
    for _ in range(ROUNDS):
        parts = []
        for number, model in enumerate(models):
            train(model, optimizers[number], [batch_of(text, dice[number]) for _ in range(H)])
            difference = gather(layout, 0, tensors_of(model)) - state.published.values
            parts.append(Displacement(str(number), "fp32", byte_view(difference), 1.0))
        state = merger.merge(state, parts).state
        for model in models:
            scatter_(layout, 0, state.published.values, tensors_of(model))
    return state.published.values


def main() -> None:
    """Print a line for each row."""
    parser = parser_of(__doc__)
    parser.add_argument("--seeds", type=int, default=3, help="repetitions, each with a new base")
    options = parser.parse_args()
    logging.set_verbosity_error()
    library = Path(sysconfig.get_path("stdlib"))
    code = text_of(*sorted(library.glob("*.py")))
    words = text_of(library / "pydoc_data" / "topics.py")
    tuning, held_out = words[: len(words) * 9 // 10], words[len(words) * 9 // 10 :]
    results: dict[str, dict[str, list[float]]] = {}
    for seed in range(options.seeds):
        with tempfile.TemporaryDirectory() as folder:
            make_base(folder, code, seed)
            judges = {bits: tuned_from(folder, bits) for bits in ("stored", "4 bits")}
            untuned = results.setdefault("not tuned", {bits: [] for bits in judges})
            for bits, judge in judges.items():
                untuned[bits].append(loss_of(judge, held_out))
            for row, bases in ROWS.items():
                merged = tune_together(folder, bases, tuning, seed)
                losses = results.setdefault(row, {bits: [] for bits in judges})
                for bits, judge in judges.items():
                    scatter_(Layout.from_module(judge, 1), 0, merged, tensors_of(judge))
                    losses[bits].append(loss_of(judge, held_out))
        for row, losses in results.items():
            means = [f"{mean(each):.4f}" for each in losses.values()]
            print(f"{seed + 1} seeds, {row}: " + ", in 4 bits ".join(means), flush=True)
    apart = [
        b - a
        for a, b in zip(
            results["both as stored"]["stored"], results["one in 4 bits"]["stored"], strict=True
        )
    ]
    if len(apart) > 1:
        print(f"one in 4 bits cost {mean(apart):.4f}, by seed ± {stdev(apart):.4f}")
    if options.write:
        write_results("quantized_base", results)


if __name__ == "__main__":
    main()
