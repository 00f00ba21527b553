"""Atoll names the line at which a script could call `atoll.share`."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from atoll.learner.unedited.guess import script_loop

LOOPS = {
    "for _ in range(1):\n    next(batches).backward()": "batches = atoll.share(batches)`",
    "for n, x in enumerate(batches):\n    x.backward()": "line 1 write `atoll.share(batches)`",
    "for i in range(0, 1, 8):\n    data[i].backward()": "`atoll.share(range(0, 1, 8))`",
    "for i in range(1):\n    data[i].backward()": "`atoll.share(range(1))`",
    "for step in range(1):\n    data[0].backward()": "",
    "for step in range(1):\n    data[step] = data[0].backward()": "",
    "steps = range(9)\nfor step in steps:\n    data[step % 1].backward()": "",
}


@pytest.mark.parametrize(("loop", "advice"), LOOPS.items())
def test_advice(loop: str, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = []

    class Loss:
        def backward(self) -> None:
            found.append(script_loop.read_loop().share_advice)

    monkeypatch.setenv("ATOLL_COMMAND", '["train.py", "--steps", "9"]')
    monkeypatch.setattr(script_loop, "_is_script", lambda frame: "batches" in frame.f_globals)
    (tmp_path / "train.py").write_text(loop)
    runpy.run_path(str(tmp_path / "train.py"), {"batches": iter([Loss()]), "data": [Loss()]})
    assert advice in found[0] and bool(advice) == bool(found[0])
