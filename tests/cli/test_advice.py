"""Every option in a message exists."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from atoll import cli

SOURCE = Path(cli.__file__).resolve().parents[1]
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z-]+")


def options() -> Iterator[str]:
    """The options of all commands."""
    yield from ("--help", "--version")
    for name in (*cli.COMMANDS, *cli.HIDDEN):
        app = typer.Typer()
        app.command()(cli.load(name))
        for parameter in typer.main.get_command(app).params:
            yield from parameter.opts


@pytest.mark.slow
def test_messages_name_only_options_that_exist() -> None:
    known = {*options(), "--head", "--config", "--python"}  # of ray, trl and uv
    known |= {"--accumulation", "--batch", "--warmup", "--max", "--seed"}  # of a user's script
    for path in SOURCE.rglob("*.py"):
        if path.parent.name == "engines":
            continue  # they call other programs
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if node in docstrings and path.parent.name != "cli":
                continue  # only a command's docstring is shown to users
            text = node.value if isinstance(node, ast.Constant) else ""
            if isinstance(text, str) and " " in text and "python -m" not in text:
                assert not set(OPTION.findall(text)) - known, f"{path}: {text}"
    script = (SOURCE / "launcher/scripts/start.sh").read_text(encoding="utf-8")
    for text in re.findall(r'"([a-z][^"\n]*)"', script):
        assert not set(OPTION.findall(text)) - known, f"start.sh: {text}"
