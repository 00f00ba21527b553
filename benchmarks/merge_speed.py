"""How much CPU time merges take on this machine.

First it measures whole merges, scaled to 10^9 parameters, with both rules and matrices of different
models. Larger matrices take longer per parameter, and a busy machine may take twice as long.
`atoll plan` uses such figures.

Then it merges eight contributions to a fragment of 16M parameters with each codec, and compares the
time with that of copying as many bytes. It measures the mean alone, the whole merge with the mean,
encoding and decoding.

The comparison is a lower bound: a merge has to read every contribution once, and to write a result
in bf16. `bound` is how long torch needs to copy that many bytes with the same number of threads.
Both are measured in turn (A B A B), because the speed of a shared machine drifts.

    python benchmarks/merge_speed.py [--threads 1] [--repeats 9] [--numel 16777216]
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass

import torch
from _common import Spread, in_turn, instructions, processor, spread, write_results
from torch import Tensor

from atoll.tensors import FragmentLayout, Piece
from atoll.tensors.codecs import decode, encode
from atoll.tensors.merge import Displacement, FragmentMerger, average
from atoll.tensors.settings import CODECS, Codec, MergeSettings, Rule
from atoll.tensors.sizes import encoded_bytes

NUM_CONTRIBUTIONS = 8
COPY_BUFFER_BYTES = 1 << 28
RULES: tuple[Rule, ...] = ("mean", "isotropic")
SHAPES = ((768, 3072), (1024, 4096), (4096, 4096))
"""Matrices of GPT-2, of a model with 1 billion parameters, and of one with 7 billion."""


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    what: str
    codec: Codec
    touched_bytes: int
    time: Spread
    bound: Spread

    @property
    def share_of_bound(self) -> float:
        return self.bound.median_s / self.time.median_s


def main() -> None:
    arguments = parse_arguments()
    torch.set_num_threads(arguments.threads)
    print(f"{processor()}, {instructions()}, {arguments.threads} threads")
    prices = [price(*shape, rule, arguments.repeats) for shape in SHAPES for rule in RULES]
    bench = Bench(transformer_fragment(arguments.numel), arguments.repeats)
    print(f"\n{'what':16} {'codec':5} {'min':>8} {'median':>8} {'max':>8}   of bound")
    rows = [row for codec in CODECS for row in bench.rows(codec)]
    write_json(arguments, prices, rows)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--numel", type=int, default=1 << 24)
    return parser.parse_args()


def transformer_fragment(numel: int) -> FragmentLayout:
    """A fragment of matrices (1024 x 4096), each followed by a vector with 1000 values."""
    pieces: list[Piece] = []
    offset = 0
    while offset < numel:
        for kind, wanted in (("matrix", 1 << 22), ("vector", 1000)):
            size = min(wanted, numel - offset)
            size -= size % 4096 if kind == "matrix" else 0
            if size > 0:
                name, rows = f"tensor{len(pieces)}", max(1, size // 4096)
                pieces.append(Piece(name, kind, False, 0, rows, offset, size))  # type: ignore[arg-type]
                offset += size
    return FragmentLayout(tuple(pieces))


def price(num_rows: int, num_columns: int, rule: Rule, repeats: int) -> dict[str, object]:
    """The CPU time to merge two contributions to one matrix, scaled to 10^9 parameters."""
    numel = num_rows * num_columns
    fragment = FragmentLayout((Piece("matrix", "matrix", False, 0, num_rows, 0, numel),))
    torch.manual_seed(0)
    arrived = arrived_as("int4", [encode("int4", 1e-3 * torch.randn(numel)) for _ in range(2)])
    merger = FragmentMerger(fragment, MergeSettings(rule))
    state, times_s = merger.initial(torch.zeros(numel)), []
    for _ in range(repeats):
        began_s = time.process_time()
        merger.merge(state, arrived)
        times_s.append(time.process_time() - began_s)
    core_s = 1e9 * min(times_s) / numel
    shape = f"{num_rows} x {num_columns}"
    print(f"{shape:12} {rule:10} {core_s:6.0f} CPU seconds for 10^9 parameters", flush=True)
    return {"shape": shape, "rule": rule, "core_s_per_1e9": core_s}


class Bench:
    """The functions to measure, for one fragment."""

    def __init__(self, fragment: FragmentLayout, repeats: int) -> None:
        self.fragment = fragment
        self.numel = fragment.numel
        self.repeats = repeats
        self.out = torch.zeros(self.numel)
        self.source = torch.ones(COPY_BUFFER_BYTES, dtype=torch.uint8)
        self.target = torch.zeros(COPY_BUFFER_BYTES, dtype=torch.uint8)

    def rows(self, codec: Codec) -> list[Row]:
        torch.manual_seed(0)
        vectors = [1e-3 * torch.randn(self.numel) for _ in range(NUM_CONTRIBUTIONS)]
        payloads = [encode(codec, vector) for vector in vectors]
        payload_bytes = encoded_bytes(codec, self.numel)
        both_bytes = payload_bytes + 4 * self.numel
        rows = []
        touched = NUM_CONTRIBUTIONS * payload_bytes + 2 * self.numel
        arrived = arrived_as(codec, payloads)
        averaging = lambda: average(self.fragment, self.out, arrived, "mean")  # noqa: E731
        rows.append(self.row("mean", codec, averaging, touched))
        rows.append(self.row("merge", codec, self.whole(arrived), touched))
        out = self.out
        rows.append(self.row("encode", codec, lambda: encode(codec, vectors[0]), both_bytes))
        decoding = lambda: decode(codec, payloads[0], self.numel, out)  # noqa: E731
        rows.append(self.row("decode", codec, decoding, both_bytes))
        return rows

    def whole(self, arrived: Sequence[Displacement]) -> Callable[[], object]:
        merger = FragmentMerger(self.fragment, MergeSettings("mean"))
        state = merger.initial(torch.zeros(self.numel))
        return lambda: merger.merge(state, arrived)

    def row(self, what: str, codec: Codec, work: Callable[[], object], touched_bytes: int) -> Row:
        work()
        self.copy(touched_bytes)
        times, bounds = in_turn((work, lambda: self.copy(touched_bytes)), self.repeats)
        row = Row(what, codec, touched_bytes, spread(times), spread(bounds))
        show(row)
        return row

    def copy(self, touched_bytes: int) -> None:
        """Copy half as many bytes, which reads and writes this many."""
        left = touched_bytes // 2
        while left > 0:
            part = min(left, COPY_BUFFER_BYTES)
            self.target[:part].copy_(self.source[:part])
            left -= part


def arrived_as(codec: Codec, payloads: Sequence[Tensor]) -> list[Displacement]:
    """Contributions with different weights."""
    return [
        Displacement(str(index), codec, payload, 1.0 + index)
        for index, payload in enumerate(payloads)
    ]


def show(row: Row) -> None:
    times = (row.time.min_s, row.time.median_s, row.time.max_s)
    shown = " ".join(f"{1e3 * value:6.1f}ms" for value in times)
    print(
        f"{row.what:16} {row.codec:5} {shown}   {row.share_of_bound:6.0%}",
        flush=True,
    )


def write_json(
    arguments: argparse.Namespace, prices: Sequence[object], rows: Sequence[Row]
) -> None:
    hardware = f"{processor()}-{arguments.threads}-threads"
    report = {
        "hardware": hardware,
        "instructions": instructions(),
        "merges": prices,
        "torch": torch.__version__,
        "numel": arguments.numel,
        "num_contributions": NUM_CONTRIBUTIONS,
        "repeats": arguments.repeats,
        "bound": "memory copy that reads and writes touched_bytes together",
        "rows": [asdict(row) | {"share_of_bound": row.share_of_bound} for row in rows],
    }
    write_results("merge_speed", hardware, report)


if __name__ == "__main__":
    main()
