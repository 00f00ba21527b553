"""`compare.py` on a run of a few steps."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import compare

pytestmark = pytest.mark.heavy


RUN = """
seed = 1
uplink = "fp32"
[run]
run = "small"
budget_tokens = 6_144
[protocol]
M = 2
P = 4
H = 8
[merge]
downlink_codec = "fp32"
[outer]
lr = 1.0
momentum = 0.0
[train]
batch_size = 4
[train.model]
dim = 16
num_layers = 1
num_heads = 1
context = 16
[train.data]
max_megabytes = 0.2
"""


def test_second_comparison_uses_the_stored_results(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    run_file, results = tmp_path / "small.toml", tmp_path / "results.jsonl"
    run_file.write_text(RUN)
    call = ["compare", str(run_file), "--seeds", "2", "--results", str(results)]
    methods = ["--methods", "data-parallel,diloco-same-merge,decoupled"]
    monkeypatch.setattr(sys, "argv", [*call, *methods])
    compare.main()
    table = capsys.readouterr().out
    names = [line.split("|")[1].strip() for line in table.splitlines()[2:]]
    assert names == ["data-parallel", "diloco-same-merge", "decoupled"]
    stored = results.read_text()
    assert stored.count("\n") == 6
    compare.main()
    assert capsys.readouterr().out == table
    assert results.read_text() == stored
