"""Write the reference in docs/reference/settings.md and docs/reference/commands.md from the source.

A setting's text is its field's docstring, and a command's text is its help. Each generated part
stands between `<!-- generated: NAME -->` and `<!-- end -->`. The rest of a page is written by hand.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

import tomli_w
import typer

from atoll.cli import COMMANDS, GROUPS, HIDDEN, build_app, load
from atoll.cli.summary import RunSummary, SiteSummary
from atoll.launcher.config.run_file import SYNCER_TABLES, TOP_LEVEL_KEYS, parse, table_of, to_plain
from atoll.launcher.config.sites import LaunchTable, SiteTable
from atoll.syncer.settings import SyncerSettings

DOCS = Path(__file__).resolve().parent.parent / "docs" / "reference"
REQUIRED = ("run", "name", "on")
"""Keys that have no default."""
ONLY_FOR_ATOLL = "part"
"""The command with which `atoll up` starts a site or the syncer. Nobody types it."""
JSON_TYPES = {
    "None": "null",
    "bool": "boolean",
    "dict": "object",
    "float": "number",
    "int": "integer",
    "list": "array",
    "str": "string",
}


def row(*cells: str) -> str:
    """A row of a Markdown table."""
    return "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |"


def field_docstrings(kind: type) -> dict[str, str]:
    """The string below each field of a dataclass. Python doesn't keep these at run time."""
    (definition,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(definition, ast.ClassDef)
    docstrings = {}
    for line, below in pairwise(definition.body):
        if isinstance(line, ast.AnnAssign) and isinstance(below, ast.Expr):
            docstrings[ast.unparse(line.target)] = ast.literal_eval(below.value)
    return docstrings


def settings_table(kind: type, defaults: Mapping[str, Any]) -> str:
    """The key, the default and the meaning of these fields of a dataclass."""
    docstrings = field_docstrings(kind)
    rows = [row("key", "default", "meaning"), "|---|---|---|"]
    for key, value in defaults.items():
        assert key in docstrings, f"{kind.__name__}.{key} needs a docstring, for the docs"
        toml = "{}" if value == {} else tomli_w.dumps({key: value}).partition("=")[2].strip()
        default = "required" if key in REQUIRED else f"`{toml}`"
        rows.append(row(f"`{key}`", default, docstrings[key]))
    return "\n".join(rows)


def settings_parts() -> dict[str, str]:
    """A table for each table of a run file."""
    # Some defaults depend on other settings, so take those that the smallest run file gets.
    defaults = to_plain(parse({"run": {"run": "reef"}}))
    return {
        "top": settings_table(SyncerSettings, {key: defaults[key] for key in TOP_LEVEL_KEYS}),
        **{name: settings_table(kind, defaults[name]) for name, kind in SYNCER_TABLES.items()},
        "launch": settings_table(LaunchTable, table_of(LaunchTable())),
        "site": settings_table(SiteTable, table_of(SiteTable())),
    }


def command_section(name: str) -> str:
    """A command's usage and help, and a table of its arguments and options."""
    command = typer.main.get_command(build_app([name])).commands[name]  # type: ignore[attr-defined]
    usage, rows = f"atoll {name} [OPTIONS]", [row("option", "meaning"), "|---|---|"]
    for parameter in command.params:
        if parameter.hidden:
            continue
        if parameter.param_type_name == "argument":
            words = (parameter.metavar or parameter.name).upper().strip("[.]")
            repeated = words + "..." * (parameter.nargs == -1)
            usage += f" {repeated}" if parameter.required else f" [{repeated}]"
            spellings = [words]
        else:
            value = "" if parameter.is_flag else f" {parameter.metavar or 'VALUE'}"
            spellings = [option + value for option in parameter.opts]
        text = (parameter.help or "").replace("\\[", "[")  # escaped for the terminal
        default = getattr(parameter.default, "value", parameter.default)  # of an enum
        if parameter.required and parameter.param_type_name == "option":
            text += " Required."
        elif default:
            shown = f"{default:g}" if isinstance(default, float) else default
            text += f" Default: `{shown}`."
        if parameter.envvar:
            text += f" Also read from `{parameter.envvar}`."
        rows.append(row(", ".join(f"`{spelling}`" for spelling in spellings), text))
    about = inspect.getdoc(load(name))
    return "\n".join([f"## atoll {name}\n\n```text\n{usage}\n```\n\n{about}\n", *rows])


def keys_table(kind: type) -> str:
    """The key, the JSON type and the meaning of each field of a dataclass."""
    docstrings, rows = field_docstrings(kind), [row("key", "type", "meaning"), "|---|---|---|"]
    for key, annotation in kind.__annotations__.items():
        types = [JSON_TYPES[name.partition("[")[0]] for name in annotation.split(" | ")]
        rows.append(row(f"`{key}`", " or ".join(types), docstrings[key]))
    return "\n".join(rows)


def commands_parts() -> dict[str, str]:
    """The list of the commands, and a section for each."""
    rows = [row("", "command", "what it does"), "|---|---|---|"]
    for group, lines in GROUPS.items():
        for number, (name, line) in enumerate(lines.items()):
            rows.append(row("" if number else group, f"[`atoll {name}`](#atoll-{name})", line))
    names = [name for name in (*COMMANDS, *HIDDEN) if name != ONLY_FOR_ATOLL]
    return {
        "list": "\n".join(rows),
        "commands": "\n\n".join(map(command_section, names)),
        "run keys": keys_table(RunSummary),
        "site keys": keys_table(SiteSummary),
    }


def filled(page: Path, parts: Mapping[str, str]) -> str:
    """The page's text, with these parts between their markers."""
    text = page.read_text(encoding="utf-8")
    for name, part in parts.items():
        marker = f"<!-- generated: {name} -->"
        found = re.search(f"{marker}(.*?)<!-- end -->", text, re.DOTALL)
        assert found, f"{page.name} needs {marker} and <!-- end -->"
        text = f"{text[: found.start(1)]}\n\n{part}\n\n{text[found.end(1) :]}"
    return text


def pages() -> dict[Path, str]:
    """The text that each page should have."""
    parts = {DOCS / "settings.md": settings_parts(), DOCS / "commands.md": commands_parts()}
    return {page: filled(page, own) for page, own in parts.items()}


if __name__ == "__main__":
    for path, written in pages().items():
        path.write_text(written, encoding="utf-8")
