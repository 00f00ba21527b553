"""Reads what the probe has written (`inside/probe.py`): which rows each model received."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROW_NUMBER = re.compile(r"#\s?(\d{5})")
"""The number that begins each text of `inputs.py`."""


@dataclass(frozen=True)
class Process:
    """A process that has trained."""

    site: str
    rows: list[int]
    rates: list[float]
    """The learning rate of each step."""


@dataclass(frozen=True)
class Received:
    """What all processes of a run have trained on."""

    processes: list[Process]

    @property
    def num_rows(self) -> int:
        return sum(len(process.rows) for process in self.processes)

    def rows_by_site(self) -> Counter[str]:
        counts = Counter[str]()
        for process in self.processes:
            counts[process.site] += len(process.rows)
        return counts

    def num_different(self, among_last: int) -> int:
        """How many of the run's last rows are different. After many epochs, all rows have been
        read even if the sites read the same ones, so a caller asks about one epoch. Not about the
        first: it includes the whole batches that every site has prefetched before it joins.
        """
        share = min(1.0, among_last / max(1, self.num_rows))
        ends = [
            process.rows[::-1][: round(share * len(process.rows))] for process in self.processes
        ]
        return len(set().union(*ends))


def read_probe(folder: Path, decode: Callable[[list[int]], str]) -> Received:
    lines = {
        file.name: [json.loads(line) for line in file.read_text().split("\n")[:-1]]
        for file in sorted(folder.iterdir())
    }
    loaded = {line[1]: line[2] for own in lines.values() for line in own if line[0] == "loaded"}
    processes = []
    for name, own in lines.items():
        rates = [line[1] for line in own if line[0] == "rate"]
        # A library may also call its model on made-up pictures, to find out its shapes.
        pictures = [loaded[line[1]] for line in own if line[0] == "picture" and line[1] in loaded]
        rows = pictures if loaded else _texts_in(own, decode)
        process = Process(name.rpartition(".")[0], rows, rates)
        if rows and process not in processes:  # tensor-parallel peers train on the same rows
            processes.append(process)
    return Received(processes)


def _texts_in(lines: list[list[Any]], decode: Callable[[list[int]], str]) -> list[int]:
    """The largest embedding has the words. Others have positions."""
    inputs = [line[1:] for line in lines if line[0] == "tokens"]
    num_words = max((size for size, _ in inputs), default=0)
    texts = [decode(tokens) for size, tokens in inputs if size == num_words]
    return [int(number) for text in texts for number in ROW_NUMBER.findall(text)]
