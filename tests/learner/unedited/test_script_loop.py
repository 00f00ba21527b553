"""What is read from the source of a script's loop."""

from __future__ import annotations

import runpy
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from torch import nn
from torch.utils.data import DataLoader

from atoll.learner.unedited.guess.script_loop import ScriptLoop, read_loop

HEAD = """
def train():
    for number, batch in enumerate(loader):
        step()
"""


def played(folder: Path, code: str) -> tuple[ScriptLoop | None, list[bool]]:
    """The loop at the first `step()`, and whether it was behind at each `test()`."""
    loops, behind = [], []
    names: dict[str, Any] = {
        "step": lambda: loops or loops.append(read_loop()),
        "test": lambda: behind.append(loops[0].has_ended),
        "loader": DataLoader(cast(Any, range(10)), 2),
        "args": SimpleNamespace(epochs=3, start=2),
        "model": nn.Linear(1, 1),
        "schedule": type("Scheduler", (), {"step": lambda _: None})(),
        "tqdm": lambda items, **_: items,
    }
    script = folder / "train.py"
    script.write_text(HEAD + code)
    # In a thread, because pytest's own loops are around this function.
    thread = threading.Thread(target=runpy.run_path, args=(str(script), names, "__main__"))
    thread.start()
    thread.join()
    return loops[0], behind


@pytest.mark.parametrize(
    ("code", "num_steps"),
    [
        ("train()", 5),
        ("for epoch in range(1, args.epochs + 1): train()", 15),
        ("for epoch in range(args.start, args.epochs): train()", 15),
        ("for epoch in 'ab':\n for batch in tqdm(loader, desc='x'): step()", 10),
        ("for number in range(int('7') * len(loader)): step()", 35),
        ("for epoch in range(2):\n def own(): train()\n own()", 10),
        ("while True:\n train()\n break", None),
        ("for epoch in iter([1, 2]): train()", None),
        ("[train() for epoch in range(2)]", None),
        ("epoch = 3\nfor epoch in range(1, epoch + 1): train()", None),
        ("def epochs():\n yield train()\nfor epoch in epochs(): pass", None),
    ],
)
def test_length(tmp_path: Path, code: str, num_steps: int | None) -> None:
    loop, _ = played(tmp_path, code)
    assert loop is not None
    assert loop.num_iterations == num_steps


@pytest.mark.parametrize("code", ["step()", "exec('for epoch in range(2): train()')"])
def test_without_a_loop_or_its_source_nothing_is_known(tmp_path: Path, code: str) -> None:
    assert played(tmp_path, code)[0] is None


@pytest.mark.parametrize(
    ("code", "behind"),
    [
        ("for epoch in range(2):\n train()\n test()\ntest()", [False, True, True]),
        ("for epoch in range(1, 3):\n train()\n test()\n schedule.step()", [False, True]),
        ("for epoch in range(1):\n train()\n test()\n step()", [False]),
        ("for epoch in range(2, 0, -1):\n train()\n test()", [False, False]),
        ("for epoch in 'a':\n train()\n test()", [False]),
        ("run = train\nfor epoch in range(2):\n epoch and test()\n run()", [False]),
        ("def score():\n test()\n model.train()\ntrain()\nscore()", [True]),
        ("run = train\nfor epoch in range(1):\n run()\n test()\ntest()", [True, True]),
        ("train()\ntest()\ntrain()\ntest()", [False, True]),
        ("train()\nfor epoch in range(2):\n test()\n train()", [False, False]),
        ("train()\nfor batch in loader: test()", [True] * 5),
        ("def main():\n train()\n test()\nmain()", [True]),
    ],
)
def test_training_is_only_behind_when_none_is_ahead(
    tmp_path: Path, code: str, behind: list[bool]
) -> None:
    assert played(tmp_path, code)[1] == behind
