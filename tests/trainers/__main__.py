"""`make test-trainers`: runs other trainers alone and under `atoll up`, and judges their models.

    rows/NAME/         a trainer: its command, its config, its pinned packages, how to score it
    environments.py    installs it
    inputs.py          makes the tiny models and the data
    play.py            runs it, while `inside/probe.py` notes what the models receive
    verdict.py         compares the two runs
    table.py           writes the tables in docs/reference/trainers.md and the README

The exit code is 1 unless every row ends as its `row.toml` expects.
"""

from __future__ import annotations

import argparse
import hashlib
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import soft_gpu
from trainers import table
from trainers.environments import installed
from trainers.play import INPUTS, BrokenRowError, Player
from trainers.row import HERE, Row, all_rows
from trainers.verdict import LEAST_SHARE, judge

TABLE_SITES = 2
GET_SCRIPTS = (
    "Clone huggingface/diffusers, huggingface/pytorch-image-models, karpathy/nanoGPT and "
    "karpathy/nanochat from GitHub into one folder, and add SCRIPTS=FOLDER to the `make` command"
)


def parse_options(names: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m trainers", description=__doc__.partition("\n")[0])
    parser.add_argument(
        "rows", nargs="*", metavar="ROW", help=f"default: all of {', '.join(names)}"
    )
    parser.add_argument("--scripts", type=Path, help="has the clones of scripts without a package")
    parser.add_argument("--sites", type=int, default=TABLE_SITES)
    parser.add_argument("--newest", action="store_true", help="try the newest releases")
    parser.add_argument("--pin", action="store_true", help="pin the versions if the row passes")
    parser.add_argument("--tune", action="store_true", help="only try three rates on one machine")
    options = parser.parse_args()
    if unknown := set(options.rows) - set(names):
        parser.error(f"there is no row {unknown.pop()}: choose from {', '.join(names)}")
    options.scripts = options.scripts and options.scripts.expanduser().resolve()
    return options


def make_inputs() -> None:
    stamp = INPUTS / "complete"
    digest = hashlib.sha256((HERE / "inputs.py").read_bytes()).hexdigest()
    if not stamp.exists() or stamp.read_text() != digest:
        print("making the tiny models and the data, which takes two minutes")
        from trainers import inputs

        shutil.rmtree(INPUTS, ignore_errors=True)
        INPUTS.mkdir(parents=True)
        inputs.make(INPUTS)
        stamp.write_text(digest)


def tune(player: Player) -> bool:
    """Whether the row's rate is better than a third of it, and than three times it."""
    losses, rate = {}, player.row.rate
    for tried in (rate, rate / 3, rate * 3):
        alone = player.alone(tried)
        losses[tried] = alone.loss
        print(f"  rate {tried:.2g}: loss {alone.untrained_loss:.3f} -> {alone.loss:.3f}")
    return min(losses, key=losses.__getitem__) == rate


def compare_seeds(player: Player, num_sites: int) -> bool:
    """Whether the sites keep enough of one machine's gain, as a mean over the row's seeds."""
    gains: dict[str, list[float]] = {"one machine": [], "sites on time": [], "one site late": []}
    for seed in range(player.row.num_seeds):
        seeded = replace(player, seed=seed)
        alone = seeded.alone(player.row.rate)
        gains["one machine"].append(alone.untrained_loss - alone.loss)
        for case, late_site in (("sites on time", None), ("one site late", seed % num_sites)):
            together = seeded.together(num_sites, late_site)
            if together.export_loss is None:
                raise BrokenRowError(f"seed {seed}, {case}: {together.trouble}")
            gains[case].append(alone.untrained_loss - together.export_loss)
        print(f"  seed {seed}:", ", ".join(f"{case} {gains[case][-1]:.3f}" for case in gains))
    for case, values in gains.items():
        shares = [value / fmean(gains["one machine"]) for value in values]
        print(f"  {case}: {min(shares):.0%} to {max(shares):.0%}, mean {fmean(shares):.0%}")
    return min(map(fmean, gains.values())) >= LEAST_SHARE * fmean(gains["one machine"])


def lacks_script(row: Row, scripts: Path | None) -> bool:
    return row.script is not None and not (scripts and (scripts / row.script).exists())


def try_row(row: Row, options: argparse.Namespace) -> bool:
    """Whether the row ends as expected."""
    if lacks_script(row, options.scripts):
        raise BrokenRowError(f"{row.script} is missing. {GET_SCRIPTS}")
    if row.gpus and (obstacle := soft_gpu.obstacle()):
        raise BrokenRowError(obstacle)
    print("  installing")
    player = Player(row, installed(row, options.newest), options.scripts)
    if options.tune:
        return tune(player)
    if row.num_seeds:
        return compare_seeds(player, options.sites)
    print("  training alone")
    alone = player.alone(row.rate)
    if not any(any(process.rates) for process in alone.received.processes):
        raise BrokenRowError("the probe has recognised no row, or no learning rate")
    if not alone.has_learned:
        raise BrokenRowError(f"one machine hardly learns: {alone.untrained_loss} -> {alone.loss}")
    print(f"  training at {options.sites} sites")
    if row.needs:
        first_try = player.together(options.sites, late_site=None, is_advised=False)
        has_advice = not row.advice or row.advice.says in (first_try.trouble or "")
        if judge(alone, first_try)[0] != "stops with advice" or not has_advice:
            raise BrokenRowError(f"it isn't stopped with the right advice: {first_try.trouble}")
        print(f"  first try: {first_try.trouble}\n  training with {row.needs}")
    # Each run of a row has another late site.
    together = player.together(options.sites, table.num_runs(row) % options.sites)
    verdict, _ = judge(alone, together)
    cells = table.cells_of(player, alone, together)
    for heading, cell in cells.items():
        print(f"    {heading}: {cell}")
    if options.pin and verdict == row.expected:
        row.pins.write_text(player.environment.pins)
    is_pinned = row.pins.exists() and row.pins.read_text() == player.environment.pins
    if is_pinned and options.sites == TABLE_SITES:
        table.record(row, cells)
    if verdict != row.expected:
        print(f"  expected: {row.expected}")
    return verdict == row.expected


def main() -> int:
    rows = all_rows()
    options = parse_options([row.name for row in rows])
    if options.rows:
        rows = [row for row in rows if row.name in options.rows]
    elif options.scripts is None:
        print(f"not run: {', '.join(row.name for row in rows if row.script)}. {GET_SCRIPTS}")
        rows = [row for row in rows if not row.script]
    make_inputs()
    unexpected = []
    for number, row in enumerate(rows, 1):
        print(f"{row.name} ({number} of {len(rows)})")
        began_s = time.monotonic()
        try:
            is_as_expected = try_row(row, options)
        except (BrokenRowError, subprocess.CalledProcessError) as error:
            print(f"  can't run: {error}")
            is_as_expected = False
        print(f"  {time.monotonic() - began_s:.0f} s")
        if not is_as_expected:
            unexpected.append(row.name)
    print(f"{len(rows) - len(unexpected)} of {len(rows)} rows are as expected", end="")
    print(f", but not {', '.join(unexpected)}" if unexpected else "")
    return 1 if unexpected else 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the trainers are stopped
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
