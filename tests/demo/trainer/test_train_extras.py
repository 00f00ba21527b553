"""Data sets in local files, read with the `datasets` library."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from atoll.demo.trainer.data import Sources, Windows, load_sources
from atoll.demo.trainer.settings import DataSettings

TEXTS = [f"line {number}: " + "words and more words. " * 4 for number in range(300)]


def read(folder: Path, field: str) -> Sources:
    settings = DataSettings(kind="huggingface", path=str(folder), field=field, held_out_share=0.3)
    return load_sources(settings, 16)


def documents_of(windows: object) -> set[str]:
    assert isinstance(windows, Windows)
    return set(bytes(windows.tokens).decode().split("\0")) - {""}


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["jsonl", "parquet"])
def test_equal_documents_are_never_in_both_parts(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    datasets = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    folder = tmp_path / "set"
    folder.mkdir()
    texts = TEXTS * 2
    if kind == "jsonl":
        (folder / "a.jsonl").write_text("\n".join(json.dumps({"id": 1, "body": t}) for t in texts))
    else:
        datasets.Dataset.from_dict({"body": texts}).to_parquet(folder / "a.parquet")
    sources = read(folder, "body")
    train, held_out = documents_of(sources.train), documents_of(sources.held_out)
    assert not train & held_out and train | held_out == set(TEXTS)
    with pytest.raises(ValueError, match=r"no text in 'text'.*\(body\)"):
        read(folder, "text")
