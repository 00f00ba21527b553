"""The training script of `atoll gpu-check`: LoRA on Python's source code, with `Trainer`.

It is an ordinary script, which doesn't import Atoll. It trains in fp32, because a T4 has no bf16.

    fine_tune.py probe MODEL FILE      write the devices, the untrained loss and a step's time
    fine_tune.py train MODEL STEPS     log each step to NAME.steps, and the loss to NAME.loss
    fine_tune.py score MODEL ADAPTER   write the adapter's held-out loss to ADAPTER.loss
"""

from __future__ import annotations

import json
import os
import random
import sys
import sysconfig
import time
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

NUM_TOKENS, BATCH_SIZE, ACCUMULATION = 64, 4, 2
NUM_HELD_OUT = 64
WINDOW_CHARACTERS = 8 * NUM_TOKENS
"""This much text has at least NUM_TOKENS tokens, with rare exceptions."""
PROBE_STEPS = 6


class TokenizedTexts(torch.utils.data.Dataset[dict[str, list[int]]]):
    """Pieces of text, which are tokenized when they are read."""

    def __init__(self, texts: list[str], tokenizer: Any) -> None:
        self.texts, self.tokenizer = texts, tokenizer

    def __len__(self) -> int:
        return len(self.texts)

    def __getitem__(self, index: int) -> dict[str, list[int]]:
        tokens = self.tokenizer(self.texts[index])["input_ids"]
        tokens = (tokens * NUM_TOKENS)[:NUM_TOKENS]
        return {"input_ids": tokens, "labels": tokens}


class StepLog(transformers.TrainerCallback):  # type: ignore[misc]
    """Records when each step and the training have ended, also in a file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.times_s: list[float] = []

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Append a line with this process's ID, and the time on the machine's monotonic clock."""
        self.times_s.append(time.monotonic())
        with self.path.open("a") as file:
            print(os.getpid(), self.times_s[-1], file=file)

    on_train_end = on_step_end


def read_texts() -> list[str]:
    """The standard library's modules, in shuffled pieces, without indentation."""
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    text = " ".join(word for path in paths for word in path.read_text("utf-8").split())
    starts = range(0, len(text) - WINDOW_CHARACTERS, WINDOW_CHARACTERS)
    texts = [text[start : start + WINDOW_CHARACTERS] for start in starts]
    random.Random(0).shuffle(texts)
    return texts


def make_trainer(model_name: str, name: str, steps: int, adapter: str = "") -> Any:
    """A trainer for a new LoRA adapter, or for a saved one."""
    transformers.set_seed(0)
    tokenizer = transformers.AutoTokenizer.from_pretrained(model_name)
    base = transformers.AutoModelForCausalLM.from_pretrained(model_name).float()
    if adapter:
        model = peft.PeftModel.from_pretrained(base, adapter)
    else:
        lora = peft.LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM")
        model = peft.get_peft_model(base, lora)
    arguments = transformers.TrainingArguments(
        output_dir=f"out-{name}",
        max_steps=steps,
        learning_rate=1e-3,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=ACCUMULATION,
        label_names=["labels"],
        logging_steps=10,
        save_strategy="no",
        report_to="none",
    )
    arguments._n_gpu = min(arguments.n_gpu, 1)  # noqa: SLF001  # no DataParallel in a probe
    texts = read_texts()
    return transformers.Trainer(
        model,
        arguments,
        train_dataset=TokenizedTexts(texts[NUM_HELD_OUT:], tokenizer),
        eval_dataset=TokenizedTexts(texts[:NUM_HELD_OUT], tokenizer),
        processing_class=tokenizer,
        data_collator=transformers.default_data_collator,
    )


def describe(device: torch.device) -> dict[str, Any]:
    """The kind of device, and the names of the first two GPUs."""
    if device.type != "cuda":  # Atoll only divides CUDA and ROCm devices among sites
        gpus = [] if device.type == "cpu" else [device.type]
        return {"device": device.type, "gpus": gpus, "runtime": device.type}
    gpus = [torch.cuda.get_device_name(gpu) for gpu in range(min(2, torch.cuda.device_count()))]
    runtime = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    return {"device": "cuda", "gpus": gpus, "runtime": runtime}


def probe(model_name: str, path: Path) -> None:
    """Write what `checks.Probe` has."""
    imports_s = time.process_time()
    trainer, log = make_trainer(model_name, "probe", PROBE_STEPS), StepLog(Path("probe.steps"))
    loss = trainer.evaluate()["eval_loss"]
    trainer.add_callback(log)
    trainer.train()
    step_s = (log.times_s[PROBE_STEPS - 1] - log.times_s[1]) / (PROBE_STEPS - 2)
    found = {"loss": loss, "start_s": imports_s, "step_s": step_s}
    path.write_text(json.dumps(describe(trainer.args.device) | found))


def main() -> None:
    """Do what the command line says."""
    task, model_name, argument = sys.argv[1:]
    if task == "probe":
        probe(model_name, Path(argument))
        return
    if task == "train":
        name = os.environ.get("ATOLL_NAME", "alone")
        trainer = make_trainer(model_name, name, steps=int(argument))
        trainer.add_callback(StepLog(Path(f"{name}.steps")))
        trainer.train()
    else:
        name, trainer = argument, make_trainer(model_name, "score", steps=1, adapter=argument)
    Path(f"{name}.loss").write_text(str(trainer.evaluate()["eval_loss"]))


if __name__ == "__main__":
    main()
