"""A row of the table: one trainer with one command, as described in `rows/NAME/row.toml`."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Literal

import msgspec

from atoll.core.placeholders import placeholders_in

HERE = Path(__file__).resolve().parent
BUILD = HERE.parents[1] / "build" / "trainers"
Verdict = Literal["works", "saves no time", "stops with advice", "fails", "silently wrong"]


class Advice(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How a user follows the message with which Atoll stops a row's command."""

    says: str
    """Words that the message has to contain."""
    summary: str
    """For the table, after "works with"."""
    edit: str = ""
    """A shell command that edits the script."""
    replace: dict[str, str] = {}
    """Changes to the command."""


class Row(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The keys of a `row.toml`. A table `[variants.NAME]` in it is another row, with other values
    for some keys. The folder's other files are the user's: they are copied to the working folder.
    """

    name: str
    folder: Path
    title: str
    packages: list[str]
    """The trainer's own package comes first."""
    left_out: list[str] = []
    """Dependencies that aren't installed, because they need a GPU."""
    overrides: list[str] = []
    """Versions that are installed although the trainer asks for others."""
    script: str | None = None
    """For a script that has no package: its path in the folder that `--scripts` names."""
    example: str
    """Where the config comes from, with its batch and accumulation."""
    prepare: str | None = None
    """A shell command that puts `inputs/` into the trainer's format."""
    command: str
    """With `{rate}`, `{script}`, `{seed}`, and `{site}` and placeholders as in `atoll up`. Without
    its placeholders, the command has to stop with advice."""
    first_site: str = ""
    """More arguments for the first site's command, with which it splits the model in another way.
    All sites then have to end with the export's fp32 weights, bit for bit."""
    advice: Advice | None = None
    """What else Atoll has to advise, before the row works."""
    rate: float
    """It should be one machine's best learning rate. `--tune` compares it with two others."""
    own_rate_factor: float = 1.0
    """The factor by which the script itself scales its learning rate for the divided batch."""
    env: dict[str, str] = {}
    gpus: int = 0
    """How many software GPUs a site has."""
    tokenizer: str = "llama"
    """The model in `inputs/` whose tokens the rows are made of, unless they are pictures."""
    saved: str
    """A pattern that matches what the trainer has saved, once for each site."""
    replaced: str = "nothing"
    """What differs from the example for lack of a GPU."""
    kill_step: int = 0
    """After this many steps, one site is killed with SIGKILL. The run should have one epoch:
    a restarted site may catch up on an earlier one, and then there is no common last epoch."""
    num_seeds: int = 0
    """If one run is too noisy to judge, the row is judged by its mean gain over this many seeds,
    with and without a late site. Such a row isn't in the tables."""
    expected: Verdict = "works"

    @property
    def marks(self) -> str:
        """Those in its command."""
        return " ".join(f"{{{kind}:{number}}}" for kind, number in placeholders_in(self.command))

    @property
    def needs(self) -> str:
        """What the user has to add, for the table; empty if nothing."""
        needs = [self.advice.summary if self.advice else "", self.marks and f"`{self.marks}`"]
        return " and ".join(filter(None, needs))

    @property
    def file(self) -> Path:
        return self.folder / "row.toml"

    @property
    def scorer(self) -> Path:
        return self.folder / "score.py"

    @property
    def pins(self) -> Path:
        return self.folder / "pins.txt"


def all_rows() -> list[Row]:
    rows = []
    for file in sorted(HERE.glob("rows/*/row.toml")):
        table = {"name": file.parent.name, "folder": file.parent, **tomllib.loads(file.read_text())}
        variants = table.pop("variants", {})
        rows.append(msgspec.convert(table, Row))
        for name, changes in variants.items():
            rows.append(msgspec.convert(table | changes | {"name": f"{table['name']}-{name}"}, Row))
    return rows
