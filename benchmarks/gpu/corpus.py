"""Turns the source code that is installed on this machine into tokens to train on.

The text differs between machines, so only compare losses that come from one machine.
"""

from __future__ import annotations

import os
import random
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import numpy as np

BUILD = Path(__file__).resolve().parents[2] / "build" / "bench-gpu"
VOCABULARY, SMALL_VOCABULARY = 16_384, 512
TEXT_BYTES, SMALL_TEXT_BYTES = 140_000_000, 1_000_000
"""Enough for the longest training here to read no token twice."""
SUFFIXES = (".py", ".h", ".hpp", ".cuh", ".rst", ".md")
MAX_FILE_BYTES = 300_000
"""Larger files are mostly generated tables."""
MAX_PACKAGE_SHARE = 0.2
HELD_OUT_SHARE = 0.03


def build(is_small: bool) -> Path:
    """Write the tokens to a file, unless it exists from an earlier run, and return its path."""
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers

    path = BUILD / ("small-tokens.npy" if is_small else "tokens.npy")
    if path.exists():
        return path
    print("tokenizing the installed source code", flush=True)
    texts = list(_texts(SMALL_TEXT_BYTES if is_small else TEXT_BYTES))
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    trainer = trainers.BpeTrainer(
        vocab_size=SMALL_VOCABULARY if is_small else VOCABULARY,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts[::10], trainer)
    files = [
        np.array(encoding.ids, np.int16)
        for start in range(0, len(texts), 1000)  # an encoding takes 100 bytes per token
        for encoding in tokenizer.encode_batch(texts[start : start + 1000])
    ]
    BUILD.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_suffix(f".{os.getpid()}.npy")
    np.save(unfinished, np.concatenate(files))
    return unfinished.rename(path)


def _texts(num_bytes: int) -> Iterator[str]:
    """Source files in a random order, up to about this size."""
    roots = [Path(root) for root in sys.path if "python3" in root]
    packages = {
        path: path.relative_to(root).parts[0]
        for root in sorted(roots)  # site-packages may be inside the standard library, and wins
        for path in root.rglob("*")
        if path.suffix in SUFFIXES and path.is_file() and path.stat().st_size < MAX_FILE_BYTES
    }
    paths = sorted(packages)
    random.Random(0).shuffle(paths)
    taken, seen = Counter[str](), set[str]()
    for path in paths:
        if taken.total() > num_bytes:
            return
        if taken[packages[path]] < MAX_PACKAGE_SHARE * num_bytes:
            text = path.read_text("utf-8", errors="ignore")
            if text not in seen:  # packages have copies of each other
                seen.add(text)
                taken[packages[path]] += len(text)
                yield text


def samples(length: int) -> tuple[np.ndarray, np.ndarray]:
    """For a case's process: the held-out samples and the training samples, in a random order."""
    tokens = np.load(os.environ["BENCH_TOKENS"])
    rows = tokens[: len(tokens) // length * length].reshape(-1, length)
    held_out, training = np.split(rows, [round(HELD_OUT_SHARE * len(rows))])
    shuffled = np.random.default_rng(0).permutation
    return shuffled(held_out), shuffled(training)
