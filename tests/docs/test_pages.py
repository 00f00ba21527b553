"""Every command, setting and snippet of the docs works.

Commands are parsed here, and `test_commands.py` runs them. Python snippets are run with a real
syncer. Names that they don't define (`model`, `loader`, ...) come from `given`.
"""

from __future__ import annotations

import inspect
import re
import shlex
import shutil
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch
import typer
from torch import nn

import atoll
import write_reference
from atoll.cli import build_app
from atoll.demo.chaos.fault_file import parse_fault_file
from atoll.demo.file import parse_demo
from atoll.launcher import begin
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_file import parse
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.config.template import run_file_text
from atoll.learner.learner import Learner
from atoll.learner.unedited.boot import sitecustomize
from cli.served import served

ROOT = Path(__file__).resolve().parents[2]
SECTIONS = ("getting-started", "guides", "concepts", "reference")
USER_PAGES = [
    *(ROOT / name for name in ("README.md", "SECURITY.md")),
    *sorted(page for name in SECTIONS for page in (ROOT / "docs" / name).glob("*.md")),
]
PAGES = [
    *USER_PAGES,
    ROOT / "CONTRIBUTING.md",
    *sorted((ROOT / "docs/contributing").glob("*.md")),
    *sorted((ROOT / "studies").rglob("*.md")),
]
PAGES.remove(ROOT / "docs/contributing/map.md")  # docstrings
FENCE = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
FROM_ATOLL = r"from (atoll[\w.]*) import (\w+)"
OF_OTHERS = {"for", "hf", "python3", "ssh"}
"""Commands whose options aren't ours."""


class Block(NamedTuple):
    """A fenced block of a page."""

    page: Path
    line: int
    language: str
    text: str

    @property
    def where(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"


def blocks(*languages: str) -> Iterator[Block]:
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for found in FENCE.finditer(text):
            if found[1] in languages:
                yield Block(page, text.count("\n", 0, found.start()) + 2, found[1], found[2])


def commands() -> Iterator[tuple[str, list[str]]]:
    """Commands in blocks, and those in the text that have an option or an argument."""
    for block in blocks("sh"):
        for line in block.text.replace("\\\n", " ").splitlines():
            if words := shlex.split(line, comments=True):
                yield block.where, words
    for page in PAGES:
        for code in re.findall(r"`((?:atoll|python|make) [^`]+)`", page.read_text("utf-8")):
            words = shlex.split(code)
            if "Missing" not in flaw(words):  # in a sentence a command may be cut short
                yield str(page.relative_to(ROOT)), words


def test_reference_is_up_to_date() -> None:
    for page, text in write_reference.pages().items():
        assert page.read_text(encoding="utf-8") == text, "run python scripts/write_reference.py"


def test_every_page_is_in_the_navigation_and_the_contents() -> None:
    navigation, contents = (
        (ROOT / name).read_text() for name in ("mkdocs.yml", "docs/contents.md")
    )
    for page in USER_PAGES[2:]:
        name = f"{page.parent.name}/{page.name}"
        assert name in navigation and name in contents


def test_reference_lists_and_explains_exactly_the_public_names() -> None:
    page = (ROOT / "docs/reference/python.md").read_text()
    listed = set(re.findall(r"`(atoll\.[\w.]+)`", page.partition("\n## ")[0]))
    of_adapters = {name for name in listed if name.startswith("atoll.integrations.")}
    assert listed - of_adapters == {f"atoll.{name}" for name in atoll._PUBLIC}
    public = [getattr(atoll, name) for name in atoll._PUBLIC]
    defined = {f"{thing.__module__}.{thing.__name__}" for thing in public}
    # `make docs` fails if one of these doesn't exist, so this test needn't import JAX.
    assert set(re.findall(r"^::: (\S+)", page, re.MULTILINE)) == defined | of_adapters


def test_type_checkers_see_the_same_public_names() -> None:
    imported = re.findall(r"from (\S+) import (\w+) as ", inspect.getsource(atoll))
    assert {name: module for module, name in imported} == atoll._PUBLIC


def test_guides_and_examples_only_use_public_names() -> None:
    reference = ROOT / "docs/reference/python.md"
    listed = set(re.findall(r"`(atoll\.[\w.]+)`", reference.read_text()))
    used = set()
    for file in {*USER_PAGES, *ROOT.glob("examples/**/*.py")}:
        text = "" if file == reference else file.read_text()
        used |= {f"{module}.{name}" for module, name in re.findall(FROM_ATOLL, text)}
        used |= set(re.findall(r"\batoll\.[\w.]+(?=\()", text))
    assert len(used) > 10 and used <= listed


def test_every_public_member_of_a_learner_is_in_the_reference() -> None:
    attributes = re.findall(r"self\.(\w+) = ", inspect.getsource(Learner))
    public = {name for name in [*vars(Learner), *attributes] if not name.startswith("_")}
    page = (ROOT / "docs/reference/python.md").read_text()
    lists = re.findall(r"learner\.Learner\n.*?members: \[(.*?)\]", page, re.DOTALL)
    assert public == {name for listed in lists for name in listed.split(", ")}


def test_commands_in_the_docs_are_valid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Parsing looks a run's name up in the current folder, where `make demo` may have left a run.
    monkeypatch.chdir(tmp_path)
    wrong = [
        f"{where}: {' '.join(words)}: {why}" for where, words in commands() if (why := flaw(words))
    ]
    assert not wrong, "\n".join(wrong)


def flaw(words: list[str]) -> str:
    """What is wrong with a command; empty if nothing is."""
    if "-m" in words and "atoll" in words[:8] and words[0] in ("python", "torchrun"):
        words = words[words.index("atoll") :]
    program, *rest = words
    if program == "atoll":
        return flaw_of_ours(rest)
    if program == "python":
        return flaw_of_script(rest)
    if program == "make":
        targets = re.findall(r"^(\w[\w-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE)
        return "" if rest[0] in targets else "no such target"
    if program == "pip":
        extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        named = re.findall(r"\[(\w+)\]", rest[-1])
        return "" if {*named} <= {*extras["optional-dependencies"]} else "no such extra"
    return "" if program in OF_OTHERS else "unknown"


@cache
def commands_with(name: str) -> Any:
    return typer.main.get_command(build_app([name]))


def flaw_of_ours(words: list[str]) -> str:
    group = commands_with(words[0])
    if words[0] not in group.commands:
        return "" if words[0] == "COMMAND" else "no such command"
    if len(words) == 1 or words[1:] == ["--help"]:
        return ""  # it is only named
    try:
        group.commands[words[0]].make_context(words[0], words[1:])
    except Exception as error:  # noqa: BLE001  # typer hides where its errors are
        return str(error) or type(error).__name__
    return ""


def flaw_of_script(words: list[str]) -> str:
    folders = (ROOT, ROOT / "examples", ROOT / "benchmarks")
    script = next((path for each in folders if (path := each / words[0]).exists()), None)
    if script is None:
        return "no such script"
    text = script.read_text(encoding="utf-8")
    text += "".join(
        path.read_text("utf-8")
        for path in script.parent.glob("*.py")
        if path.name in text or f"from {path.stem} import" in text
    )
    options = [word for word in words if word.startswith("--")]
    unknown = [option for option in options if f'"{option}"' not in text]
    return f"it has no {unknown}" if unknown else ""


@pytest.mark.parametrize("block", [*blocks("toml")], ids=lambda block: block.where)
def test_settings_in_the_docs_are_valid(block: Block) -> None:
    plain = tomllib.loads(block.text)
    if "project" in plain:  # an adapter's package
        assert plain["project"]["entry-points"].keys() == {sitecustomize.ENTRY_POINTS}
    elif "storm" in plain:
        parse_fault_file(plain)
    elif "train" in plain:
        parse_demo(plain)
    elif "site" in plain:
        sites_in(plain)
    else:
        parse({"run": {"run": "reef", "budget_steps": 1}, **plain})


# ---------------------------------------------------------------- Python


def given() -> dict[str, Any]:
    """Names that snippets use without defining them."""
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    loader = [(torch.randn(2, 4), torch.randn(2, 1)) for _ in range(5)]
    names: dict[str, Any] = {"atoll": atoll, "torch": torch, "model": model, "optimizer": optimizer}

    def train_step(*_: object) -> None:
        optimizer.zero_grad()
        inputs, targets = loader[0]
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()

    names |= {
        "loader": loader,
        "scheduler": torch.optim.lr_scheduler.LinearLR(optimizer),
        "trainer": SimpleNamespace(state=SimpleNamespace(max_epochs=3), should_stop=False),
        "loss_fn": nn.functional.mse_loss,
        "train_step": train_step,
        "train": train_step,
        "evaluate": lambda _: 1.0,
    }
    return names


OWN_TESTS = ("split-models.md", "tutorial.md")
"""See `test_split_snippets.py` and `test_tutorial.py`."""
SNIPPETS = [block for block in blocks("python") if block.page.name not in OWN_TESTS]


def snippets_of(page: Path) -> object:
    marks = [pytest.mark.extended] if page.name == "simulate.md" else []  # it trains several models
    return pytest.param(page, id=page.name, marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize("page", [*map(snippets_of, sorted({each.page for each in SNIPPETS}))])
def test_snippets_in_the_docs_run(
    page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run_file = tmp_path / "mine.toml"
    num_tokens = 0 if page.name == "adapters.md" else 10**6  # its loop goes on until the run ends
    run_file.write_text(run_file_text("mine", free_port(), "127.0.0.1", 1, num_tokens))
    folder = RunFolder(tmp_path / "mine")
    with served(run_file, folder.root), ExitStack() as at_end:
        monkeypatch.setattr(begin, "atexit", SimpleNamespace(register=at_end.callback))
        shutil.copy(folder.invite, "run.invite")
        monkeypatch.setenv("ATOLL_INVITE", "run.invite")  # as `atoll up` does
        names: dict[str, Any] = given() | {"make_batches": lambda: [(1, 2)]}
        for block in (each for each in SNIPPETS if each.page == page):
            if "transformers" in block.text and find_spec("transformers") is None:
                continue  # an extra
            text = block.text.replace("s3://my-bucket", str(tmp_path / "shared"))
            code = compile("\n" * (block.line - 1) + text, str(page), "exec")
            if "learner." in text and "as learner" not in text:
                with joined(names) as names["learner"]:
                    exec(code, names)
            else:
                if "atoll.follow" in text:
                    joined(names).close()  # there has to be something to follow
                exec(code, names)
        if "run" in names:
            names["run"].close()


def joined(names: dict[str, Any]) -> Any:
    """A learner that has made some steps."""
    learner = atoll.join(names["model"], names["optimizer"], invite="run.invite", name="before")
    for _ in range(5):
        names["train_step"]()
        learner.step(tokens=2)
    return learner
