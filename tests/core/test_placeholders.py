"""Placeholders in a command: what they become, what a site is assigned, and what is suggested."""

from __future__ import annotations

import pytest

from atoll.core.job import Data, Job, RunRules, assign
from atoll.core.messages import LearnerReport
from atoll.core.placeholder_advice import for_loop, for_trainer
from atoll.core.placeholders import Placeholders, fill_placeholders
from atoll.core.plans import Plan
from atoll.core.scaling import FINE_TUNE
from atoll.core.settings import SettingsError
from core.workload.test_length import Run


@pytest.mark.parametrize(
    ("command", "num_sites", "run", "marks"),
    [
        ("-a {batch:8} -n 500", 4, "-a 2 -n 500", Placeholders(4, 2)),
        ("-a={batch:8}", 3, "-a=4", Placeholders(2, 4)),
        ("n={length:500} w={length:50}", 4, "n=125 w=13", Placeholders(is_shortened=True)),
        ("{batch:2} {length:500}", 4, "1 250", Placeholders(2, 1, is_shortened=True)),
        ("{batch:2} {length:500}", 2, "1 500", Placeholders(2, 1)),
        ("{batch:3} {length:1}", 1, "3 1", Placeholders(1, 3)),
    ],
)
def test_numbers_are_divided(command: str, num_sites: int, run: str, marks: Placeholders) -> None:
    assert fill_placeholders(command, num_sites) == (run, marks)
    assert Placeholders.from_text(marks.to_text()) == marks


@pytest.mark.parametrize(
    "word", ["{epoch:02d}-{step}", "{batch:04d}", "{lr: 0.1}", "${length:-5}", "{a:1}", "{site}"]
)
def test_other_braces_are_the_commands_own(word: str) -> None:
    assert fill_placeholders(word, 2) == (word, Placeholders())


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("{batch:3}", "can't be divided among 2"),
        ("{length:1}", "can't be divided among 2"),
        ("{batch:2} {batch:4}", "several placeholders"),
        ("--steps 500 --log_every {length:50} warmup={length:9}", "only on --log_every"),
        *(
            (wrong, "isn't a placeholder")
            for wrong in ("{batch}", "{batch=4}", "{batch: 4}", "{batch:0}")
        ),
        *(
            (wrong, "isn't a placeholder")
            for wrong in ("{length:1.5}", "{lenght:9}", "{steps:100}")
        ),
    ],
)
def test_mistakes(command: str, error: str) -> None:
    with pytest.raises(SettingsError, match=error):
        fill_placeholders(command, 2)


@pytest.mark.parametrize(("accumulation", "division"), [(1, 2), (4, 4)])
def test_marked_trainer_trains_the_rows_of_its_config(accumulation: int, division: int) -> None:
    job = Job(Data(4), accumulation, steps=100)
    found = assign(job, RunRules(4, placeholders=Placeholders(2, 4)))
    assert found.division == division
    assert found.steps * found.step_size == 100 * accumulation * 8


@pytest.mark.parametrize(
    ("marks", "factor"),
    [
        (Placeholders(4, 1), 1.4),
        (Placeholders(is_shortened=True), 2.8),
        (Placeholders(2, 1), 0.99),
        (Placeholders(), 1),
    ],
)
def test_rate_of_a_loop_follows_its_marks(marks: Placeholders, factor: float) -> None:
    run, job = Run(4, allow_duplicate_work=True), Job(steps=100, ends_itself=True)
    plan = Plan(job, assign(job, RunRules(4, placeholders=marks)))
    for name in "abcd":
        run.tell(LearnerReport(name, "p", "l", 1, plan=plan, training=FINE_TUNE))
    assert run.news["d"].run.scaling.rate_factor == factor
    if marks in (Placeholders(4, 1), Placeholders(is_shortened=True)):
        assert run.steps == (400 if marks.is_shortened else 100), "as in the user's command"


@pytest.mark.parametrize(
    ("command", "num_sites", "advice"),
    [
        (
            "--train_batch_size 4 --gradient_accumulation_steps=4 --max_train_steps 500",
            4,
            "write --gradient_accumulation_steps={batch:4}",
        ),
        (
            "--batch-size 2 --num-iterations=80",
            4,
            "write --batch-size {batch:2} --num-iterations={length:80}",
        ),
        (
            "--max_iters=250 --lr_decay_iters=250 --eval_iters=20 --seed 4",
            2,
            "write --max_iters={length:250} --lr_decay_iters={length:250}",
        ),
        ("batch=16 trainer.epochs=4", 2, "write trainer.epochs={length:4}"),
        (
            "--train.epochs 1 --train.global_batch_size 16",
            2,
            "Use placeholders for its warm-up and its decay too",
        ),
    ],
)
def test_suggestions_use_the_commands_own_words(command: str, num_sites: int, advice: str) -> None:
    assert for_loop(command.split(), num_sites).endswith(advice)


def test_suggestion_for_a_trainer() -> None:
    words = ["--logging_steps", "8", "--per_device_train_batch_size", "8"]
    assert for_trainer(words, 8) == "write --per_device_train_batch_size {batch:8}"
    assert for_trainer(words[:2], 8).endswith("batch size as {batch:8}")
