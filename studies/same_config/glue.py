"""transformers' `run_glue.py` at four sites through `atoll up`, beside one machine.

    python studies/same_config/glue.py "python /path/to/run_glue.py" [--write]

The script is in transformers' repository, under `examples/pytorch/text-classification`. Give it a
Python that has Atoll, `evaluate` and that version of transformers. It fine-tunes all of MiniLM for
one epoch of 200 steps, on local files. The exit code is 1 unless the export keeps 90% of one
machine's gain over chance. It needs Debian's `wordnet-base`, and ten minutes of one core.
"""

from __future__ import annotations

import json
import random
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from common import parser_of, write_results
from own_data.tasks import NOUN_KINDS, PER_KIND, definitions
from same_config.real import LEAST_SHARE, NUM_SITES, call

NUM_TRAINED, NUM_HELD_OUT = 1600, 1000
OPTIONS = (
    "--model_name_or_path sentence-transformers/all-MiniLM-L6-v2 --do_train --num_train_epochs 1 "
    "--train_file train.json --validation_file held_out.json --max_seq_length 16 "
    "--per_device_train_batch_size 8 --use_cpu --save_strategy no --report_to none --output_dir out"
)
METRIC = """import datasets
import evaluate
class Accuracy(evaluate.Metric):
    def _info(self):
        return evaluate.MetricInfo("", "", datasets.Features())
"""
"""`run_glue.py` loads a metric even if it doesn't evaluate. This saves it a download."""


@torch.no_grad()
def accuracy_of(folder: Path, rows: list[dict[str, Any]]) -> float:
    """On these rows, in percent."""
    model = AutoModelForSequenceClassification.from_pretrained(folder)
    texts, labels = [row["text"] for row in rows], torch.tensor([row["label"] for row in rows])
    options = {"padding": True, "truncation": True, "max_length": 16, "return_tensors": "pt"}
    guesses = model(**AutoTokenizer.from_pretrained(folder)(texts, **options)).logits.argmax(1)
    return round(100 * float((guesses == labels).float().mean()), 1)


def main() -> int:
    parser = parser_of(__doc__)
    parser.add_argument("script", help="the command that starts run_glue.py")
    arguments = parser.parse_args()
    rows = [{"text": text, "label": n // PER_KIND} for n, text in enumerate(definitions())]
    random.Random(0).shuffle(rows)
    held_out, command = rows[-NUM_HELD_OUT:], f"{arguments.script} {OPTIONS}"
    with tempfile.TemporaryDirectory(prefix="atoll-glue-") as folder:
        work = Path(folder, "work")
        (work / "accuracy").mkdir(parents=True)
        (work / "accuracy" / "accuracy.py").write_text(METRIC)
        (work / "train.json").write_text("\n".join(map(json.dumps, rows[:NUM_TRAINED])))
        (work / "held_out.json").write_text("\n".join(map(json.dumps, held_out)))
        call(command, work)
        alone = accuracy_of((work / "out").rename(work.parent / "alone"), held_out)
        try:
            call(f"atoll up --name glue {'--site here ' * NUM_SITES}-- {command}", work)
        finally:
            call("atoll down glue", work)
        together = accuracy_of(work / "glue-model", held_out)
    chance = 100 / len(NOUN_KINDS)
    share = round((together - chance) / (alone - chance), 3)
    print(f"one machine {alone}%, four sites {together}%: {share:.0%} of the gain")
    if arguments.write:
        scores = {"one machine": alone, "four sites": together}
        write_results("same_config_glue", {"accuracy": scores, "share": share})
    return int(share < LEAST_SHARE)


if __name__ == "__main__":
    sys.exit(main())
