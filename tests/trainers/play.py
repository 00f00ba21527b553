"""Runs a row's command, alone or under `atoll up`, in a fresh folder, and scores the result.

Everything stays in `build/trainers/runs/ROW/`, for whoever wants to know why a row has failed.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
import shlex
import shutil
import signal
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, stdev

from tokenizers import Tokenizer

import soft_gpu
from atoll.core.placeholders import fill_placeholders
from trainers.environments import Environment
from trainers.received import Received, read_probe
from trainers.row import BUILD, HERE, Row
from trainers.verdict import Alone, Together

INPUTS = BUILD / "inputs"
LIMIT_S = 1500
"""For any one command. On two cores, the longest takes a third of this."""
STEP_S = 0.2
"""The least time for a site's step. A merge takes about as long."""
OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "DO_NOT_TRACK": "1",
    "WANDB_MODE": "disabled",
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
}


class BrokenRowError(Exception):
    """The row can't measure Atoll, because it doesn't work on one machine."""


@dataclass(frozen=True)
class Player:
    row: Row
    environment: Environment
    scripts: Path | None
    seed: int = 0
    """Replaces `{seed}` in the row's command."""

    def alone(self, rate: float) -> Alone:
        """One machine's run doesn't depend on Atoll, so it is only repeated if the row changes."""
        folder, command = self._folder(f"alone-{rate:g}"), self._command(rate, is_advised=False)
        stamp, digest = folder / "trained", self._digest(command)
        if not stamp.exists() or stamp.read_text() != digest:
            self._prepare(folder)
            words = shlex.split(command.replace("{site}", "alone"))
            self._run_or_raise(folder, "train", words, self._probing(folder, num_sites=1))
            stamp.write_text(digest)
        saved = self._saved(folder)
        if len(saved) != 1:
            raise BrokenRowError(f"{self.row.saved} matches {saved} in {folder}/work")
        self._run_or_raise(folder, "score", self._scoring(["untrained", *saved]))
        before, after = json.loads((folder / "losses.json").read_text()).values()
        return Alone(self._received(folder), fmean(before), fmean(after), _noise(before, after))

    def together(self, num_sites: int, late_site: int | None, is_advised: bool = True) -> Together:
        """Run the row under `atoll up`. The site with the index `late_site` starts late.

        With `is_advised`, the user has followed Atoll's advice, and a site may be killed.
        Without, it is the user's first try.
        """
        row = self.row
        folder = self._folder(f"{num_sites}-sites" + ("" if is_advised else "-first-try"))
        self._prepare(folder)
        if is_advised and row.advice and row.advice.edit:
            self._run_or_raise(folder, "edit", ["sh", "-ec", row.advice.edit])
        places = [f"here {row.first_site}".strip(), *["here"] * (num_sites - 1)]
        up = ["atoll", "up", "--name", "run", *(f"--site={place}" for place in places), "--"]
        command = shlex.split(self._command(row.rate, is_advised))
        variables = self._probing(folder, num_sites) | {"PROBE_STEP_S": str(STEP_S)}
        if late_site is not None:
            variables["PROBE_LATE_SITE"] = f"here-{late_site + 1}" if late_site else "here"
            variables["PROBE_KILL_STEP"] = str(row.kill_step)
        try:
            code = self._run(folder, "up", [*up, *command], variables)
        finally:
            down_code = self._run(folder, "down", ["atoll", "down", "run"])
        received, saved = self._received(folder), self._saved(folder)
        if code != 0:
            shown = (folder / "up.log").read_text()
            errors = re.findall(r"(?m)^  \| .*?\b(\w+Error: .*)", shown)  # in a crash's output
            last_words = _last_line(folder / "up.log")
            has_advice = code == 2 and not errors and "exited with code" not in last_words
            return Together(num_sites, received, errors[0] if errors else last_words, has_advice)
        if down_code != 0:
            return Together(num_sites, received, _last_line(folder / "down.log"))
        if row.kill_step and not (folder / "killed").exists():
            raise BrokenRowError(f"no site has got to step {row.kill_step}, to be killed")
        if row.kill_step:  # a restarted loop is ended before it saves
            saved = [
                path for path in saved if not _is_of_site(path, (folder / "killed").read_text())
            ]
        if len(saved) < num_sites - bool(row.kill_step):
            return Together(num_sites, received, f"{len(saved)} sites have saved their model")
        if self._run(folder, "score", self._scoring(["run-model", *saved])) != 0:
            return Together(num_sites, received, _last_line(folder / "score.log"))
        if row.first_site and len({*(folder / "work/weights.txt").read_text().split()}) > 1:
            return Together(num_sites, received, "the sites' weights differ from the export's")
        exported, *own = map(fmean, json.loads((folder / "losses.json").read_text()).values())
        versions = json.loads((folder / "work/run-model/atoll.json").read_text())["versions"]
        return Together(
            num_sites,
            received,
            None,
            False,
            exported,
            own,
            round(fmean(versions)),
            row.own_rate_factor,
            [*map(float, (folder / "probe.rates").read_text().split())],
        )

    def _folder(self, name: str) -> Path:
        return BUILD / "runs" / self.row.name / name

    def _command(self, rate: float, is_advised: bool) -> str:
        command = self.row.command.replace("{rate}", f"{rate:f}".rstrip("0"))  # YAML needs a point
        command = command if is_advised else fill_placeholders(command, 1)[0]
        if is_advised and self.row.advice:
            for old, new in self.row.advice.replace.items():
                command = command.replace(old, new)
        command = command.replace("{seed}", str(self.seed))
        return command.replace("{script}", f"{self.scripts}/{self.row.script}")

    def _digest(self, command: str) -> str:
        """Of everything that one machine's training depends on."""
        row = self.row
        own = set(row.folder.glob("*.*")) - {row.file, row.pins, row.scorer}
        own |= {self.scripts / row.script} if row.script else set()
        files = sorted({HERE / "inputs.py", *HERE.glob("inside/*.py"), *own})
        parts = command, row.prepare, row.env, row.gpus, self.environment.pins
        return hashlib.sha256(repr((parts, [*map(Path.read_bytes, files)])).encode()).hexdigest()

    def _prepare(self, folder: Path) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(self.row.folder, folder / "work")
        (folder / "work/inputs").symlink_to(INPUTS)
        (folder / "probe").mkdir()
        if self.row.prepare:
            self._run_or_raise(folder, "prepare", ["sh", "-ec", self.row.prepare])

    def _probing(self, folder: Path, num_sites: int) -> dict[str, str]:
        variables = {"PROBE_FOLDER": str(folder / "probe")}
        if num_gpus := self.row.gpus * num_sites:
            variables |= soft_gpu.environment(num_gpus)
            variables["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, range(num_gpus)))
        return variables

    def _scoring(self, paths: list[str]) -> list[str]:
        return ["env", "PYTHONPATH=.", "python", str(self.row.scorer), "../losses.json", *paths]

    def _saved(self, folder: Path) -> list[str]:
        work = folder / "work"
        return sorted(str(path.relative_to(work)) for path in work.glob(self.row.saved))

    def _received(self, folder: Path) -> Received:
        tokenizer = Tokenizer.from_file(str(INPUTS / self.row.tokenizer / "tokenizer.json"))
        return read_probe(folder / "probe", tokenizer.decode)

    def _run_or_raise(
        self, folder: Path, name: str, words: list[str], variables: dict[str, str] | None = None
    ) -> None:
        if self._run(folder, name, words, variables) != 0:
            log = folder / f"{name}.log"
            raise BrokenRowError(f"{_last_line(log)} (see {log})")

    def _run(
        self, folder: Path, name: str, words: list[str], variables: dict[str, str] | None = None
    ) -> int | None:
        """Run a command in the working folder. Returns its exit code; None if it doesn't end."""
        own = {
            "PATH": f"{self.environment.python.parent}:{os.environ['PATH']}",
            "VIRTUAL_ENV": str(self.environment.folder),
            "PYTHONPATH": "",
            "PYTHONDONTWRITEBYTECODE": "",
            "HOME": str(folder),  # for caches, and for settings that a library writes
            "HF_HOME": str(folder / ".cache/huggingface"),
            "SCRIPTS": str(self.scripts),
        }
        with (folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=folder / "work",
                env=os.environ | OFFLINE | own | self.row.env | (variables or {}),
                start_new_session=True,
            )
            try:
                return process.wait(LIMIT_S)
            except subprocess.TimeoutExpired:
                print(f"\n`{name}` hasn't ended within {LIMIT_S} s", file=log)
                return None
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)
                process.wait()


def _is_of_site(path: str, site: str) -> bool:
    """Whether a path is in a folder such as `out-here`, and not in `out-here-2`. A trainer's plain
    `out` doesn't count, which is right: a restarted trainer does save the final model.
    """
    return any(part == site or part.endswith(f"-{site}") for part in Path(path).parts)


def _noise(before: list[float], after: list[float]) -> float:
    """The standard error of the gain."""
    gains = [first - second for first, second in zip(before, after, strict=True)]
    return stdev(gains) / math.sqrt(len(gains)) if all(map(math.isfinite, gains)) else math.inf


def _last_line(log: Path) -> str:
    return log.read_text(errors="replace").strip().rpartition("\n")[2]
