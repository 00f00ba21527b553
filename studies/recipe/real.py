"""Pre-training with trl's `sft.py` at eight sites through `atoll up`, beside one machine.

    python studies/recipe/real.py [--write]

This is the first typical case of `study.py` with real processes, an unedited trainer and default
settings. The sites sleep in each step. Otherwise they would leave the syncer no CPU time, and
it would lengthen the rounds. In a second run, each site is killed twice with SIGKILL, and has no
checkpoint. It takes 20 minutes on two idle cores, and needs the extra `hf`.
"""

from __future__ import annotations

import json
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import datasets
import psutil
import tokenizers
import torch
import transformers
import trl

from atoll.demo.trainer.model import to_hf_config
from harness import call, parser_of, write_results
from recipe.study import tuned
from recipe.tasks import COOLDOWN, VOCABULARY, WARMUP, Decoder, english

NUM_SITES, ROW_S = 8, 0.15
COUNTED = Path(__file__).resolve().parents[1] / "same_config" / "counted.py"
SFT = f"{Path(trl.__file__).parent}/scripts/sft.py --config sft.yaml"


def write_inputs(task: Decoder, folder: Path) -> None:
    """A Llama with the study's random weights, its samples as tokens, and the trainer's config."""
    torch.manual_seed(0)
    ours: Any = task.model()
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**to_hf_config(ours.settings)))
    model.load_state_dict(ours.state_dict())
    model.save_pretrained(folder / "new")
    vocabulary = tokenizers.models.WordLevel({str(id): id for id in range(VOCABULARY)}, "0")
    tokenizer = tokenizers.Tokenizer(vocabulary)
    wrapped = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="0")
    wrapped.save_pretrained(folder / "new")
    samples = english()[0][: task.budget_steps * task.batch_size].tolist()
    datasets.Dataset.from_dict({"input_ids": samples}).to_parquet(folder / "data" / "train.parquet")
    cooldown = {"num_decay_steps": int(COOLDOWN * task.budget_steps), "decay_type": "linear"}
    config = {
        "model_name_or_path": "new",
        "dataset_name": "data",
        "num_train_epochs": 1,
        "per_device_train_batch_size": 1,
        "gradient_accumulation_steps": task.batch_size,
        "learning_rate": task.peak_rate,
        "adam_beta1": task.betas[0],
        "adam_beta2": task.betas[1],
        "weight_decay": 0.1,
        "lr_scheduler_type": "warmup_stable_decay",
        "warmup_steps": int(WARMUP * task.budget_steps),
        "lr_scheduler_kwargs": cooldown,
        "gradient_checkpointing": False,
        "use_cpu": True,
        "bf16": False,
        "save_strategy": "no",
        "output_dir": "out",
    }
    (folder / "sft.yaml").write_text(json.dumps(config))


@torch.no_grad()
def loss_of(folder: Path) -> float:
    model = transformers.AutoModelForCausalLM.from_pretrained(folder).eval()
    _, held_out = english()
    return round(float(model(held_out, labels=held_out).loss), 4)


def kill_sites(folder: Path, num_samples: int, is_over: threading.Event) -> int:
    """Kill each site twice, at equal distances in the run. Returns the number of kills."""

    def num_trained() -> int:
        return sum(file.read_text().count("\n") for file in folder.glob("*.rows"))

    num_kills = 0
    while num_kills < 2 * NUM_SITES and not is_over.wait(0.5):
        if num_trained() >= num_samples * (num_kills + 1) / (2 * NUM_SITES + 1):
            number = num_kills % NUM_SITES
            rows = f"here-{number + 1}.rows" if number else "here.rows"
            for process in psutil.Process().children(recursive=True):
                with suppress(psutil.Error):
                    if process.cmdline()[1:3] == [str(COUNTED), rows]:
                        process.kill()
                        num_kills += 1
    return num_kills


def train_together(folder: Path, num_samples: int, has_kills: bool) -> float:
    """The held-out loss of the run's model."""
    sites = " --site here" * NUM_SITES
    slowly = f"env ROW_S={ROW_S} python {COUNTED} {{site}}.rows LlamaModel"
    is_over = threading.Event()
    with ThreadPoolExecutor() as pool:
        kills = pool.submit(kill_sites, folder, num_samples, is_over) if has_kills else None
        try:
            call(f"atoll up --name reef{sites} -- {slowly} {SFT}", folder)
        finally:
            is_over.set()
            call("atoll down reef", folder)
    assert kills is None or kills.result() == 2 * NUM_SITES, "some sites weren't killed"
    return loss_of(folder / "reef-model")


def main() -> None:
    arguments = parser_of(__doc__).parse_args()
    task, results = tuned(Decoder()), {}
    with tempfile.TemporaryDirectory(prefix="atoll-recipe-") as home:
        for number, case in enumerate(["one machine", "eight sites", "eight sites with kills"]):
            folder = Path(home, str(number))
            write_inputs(task, folder)
            if case == "one machine":
                call(f"python {SFT}", folder)
                results[case] = loss_of(folder / "out")
            else:
                num_samples = task.budget_steps * task.batch_size
                results[case] = train_together(folder, num_samples, has_kills="kills" in case)
            print(f"{case}: {results[case]}, {results[case] / results['one machine'] - 1:+.1%}")
    if arguments.write:
        write_results("recipe_real", results)


if __name__ == "__main__":
    main()
