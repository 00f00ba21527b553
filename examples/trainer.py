"""Hugging Face's Trainer as a learner. Atoll needs only the two marked lines.

atoll init tuned --sites 2 --steps 2000
atoll syncer tuned
python examples/trainer.py --invite tuned/run.invite --name site-a --model gpt2 --text input.txt
atoll export tuned --out model

Run the third command at a second site too, as site-b. --lora trains adapters only. Without
--invite, this site trains alone. `fine_tune.py` does all of this on one machine.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

from atoll.integrations.transformers import AtollCallback  # atoll: one

WINDOW = 64
"""Tokens per sample. Samples are short so that training is fast without a GPU."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune a language model together with others.")
    parser.add_argument("--invite", help="the run's invite")
    parser.add_argument("--name", help="a name that stays the same after a restart")
    parser.add_argument("--model", required=True, help="a name or folder for from_pretrained")
    parser.add_argument("--text", type=Path, required=True, help="a file of text")
    parser.add_argument("--out", default="tuned-here", help="where Trainer saves")
    parser.add_argument("--lora", action="store_true", help="train adapters only")
    parser.add_argument("--rate", type=float, default=1e-4, help="the initial learning rate")
    parser.add_argument("--steps", type=int, default=400, help="unless the run has its own length")
    options = parser.parse_args()

    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(options.model)
    if options.lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(
            model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
        )

    ids = tokenizer(options.text.read_text(), verbose=False)["input_ids"]
    samples = [{"input_ids": ids[at : at + WINDOW]} for at in range(0, len(ids), WINDOW)]
    callbacks = []
    if options.invite:
        callbacks.append(AtollCallback(options.invite, options.name))  # atoll: two
    trainer = Trainer(
        model,
        TrainingArguments(
            options.out,
            max_steps=options.steps,
            learning_rate=options.rate,
            per_device_train_batch_size=4,
            logging_steps=5,
            save_strategy="no",
            report_to="none",
        ),
        DataCollatorForLanguageModeling(tokenizer, mlm=False),
        train_dataset=samples,
        processing_class=tokenizer,
        callbacks=callbacks,
    )
    trainer.train()
    trainer.save_model()  # the model is now the merged one
    trainer.save_state()  # saves the step count and the losses


if __name__ == "__main__":
    main()
