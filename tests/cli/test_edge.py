"""How commands end after user errors, bugs and Ctrl-C, and what their help shows."""

from __future__ import annotations

import errno
import importlib
import json
import sys
from typing import Annotated

import pytest
import typer

import atoll
from atoll import cli
from atoll.launcher.engines.calls import CommandError, PartError


class RunFileError(ValueError):
    """A user error, with its fix as an attribute."""

    __module__ = "atoll.launcher"
    fix = "write steps = 100"
    retryable = False


def run(monkeypatch: pytest.MonkeyPatch, error: BaseException, *options: str) -> int:
    """Call a command that raises this error."""

    def fails(as_json: Annotated[bool, typer.Option("--json")] = False) -> None:
        raise error

    monkeypatch.setitem(cli.COMMANDS, "fails", "Fails.")
    monkeypatch.setitem(cli.GROUPS, "Tests", {"fails": "Fails."})
    monkeypatch.setattr(cli, "load", lambda name: fails)
    try:
        return cli.main(["fails", *options])
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else 1


def test_user_error_is_one_line_and_the_fix(monkeypatch, capsys):
    assert run(monkeypatch, RunFileError("steps is\n missing")) == 2
    written = capsys.readouterr()
    assert written.err == "atoll: steps is missing\n  fix: write steps = 100\n"
    assert written.out == ""


def test_line_of_a_command_that_the_error_quotes_is_printed_once(monkeypatch, capsys):
    error = PartError("a", "box", CommandError("setting up\natoll: there is no python\n", 1))
    assert run(monkeypatch, error) == 2
    assert capsys.readouterr().err == "  | setting up\natoll: a (box): there is no python\n"


def test_error_is_temporary_unless_it_says_otherwise(monkeypatch):
    class NewError(Exception):
        __module__ = "atoll.common.store"

    assert run(monkeypatch, NewError("nobody has thought about this")) == 1


def test_user_error_is_a_json_document(monkeypatch, capsys):
    assert run(monkeypatch, RunFileError("steps is missing"), "--json") == 2
    error = json.loads(capsys.readouterr().out)["error"]
    assert error == {
        "kind": "RunFileError",
        "message": "steps is missing",
        "fix": "write steps = 100",
    }


def test_disk_error_is_one_line_and_the_fix(monkeypatch, capsys, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(OSError) as caught:  # noqa: PT011  # which one is what is tested
        (tmp_path / "file" / "keys").mkdir()
    assert run(monkeypatch, caught.value) == 2
    assert "keys: Not a directory\n  fix: name a folder" in capsys.readouterr().err
    assert run(monkeypatch, OSError(errno.ENOSPC, "No space left on device")) == 1
    assert "atoll: No space left on device\n  fix: free some disk space" in capsys.readouterr().err
    with pytest.raises(OSError, match="Bad file"):
        run(monkeypatch, OSError(errno.EBADF, "Bad file descriptor"))


def test_bug_keeps_its_traceback(monkeypatch):
    with pytest.raises(ValueError, match="too many values"):
        run(monkeypatch, ValueError("too many values to unpack"))
    with pytest.raises(AssertionError):
        run(monkeypatch, AssertionError())


def test_ctrl_c_ends_with_130(monkeypatch):
    assert run(monkeypatch, KeyboardInterrupt()) == 130


def test_unknown_command_suggests_the_nearest(capsys):
    with pytest.raises(SystemExit) as end:
        cli.main(["doctr"])
    assert end.value.code == 2
    assert "doctor" in capsys.readouterr().err


def test_the_version_is_shown(capsys):
    with pytest.raises(SystemExit) as end:
        cli.main(["--version"])
    assert end.value.code == 0
    assert capsys.readouterr().out == f"atoll {atoll.__version__}\n"


def test_every_command_has_the_help_of_the_table(capsys):
    for name, line in cli.COMMANDS.items():
        said = (cli.load(name).__doc__ or "").split("\n")[0]
        assert said == line, f"first line of {name}'s docstring"
        with pytest.raises(SystemExit) as end:
            cli.main([name, "--help"])
        assert end.value.code == 0
        assert "--json" in capsys.readouterr().out, f"{name} has no --json"


@pytest.mark.parametrize(("command", "words"), [("plan", "[[site]]")])
def test_help_shows_text_in_brackets(command, words, capsys):
    with pytest.raises(SystemExit):
        cli.main([command, "--help"])
    assert words in capsys.readouterr().out


def test_a_command_is_imported_only_when_it_is_named(monkeypatch):
    monkeypatch.delitem(sys.modules, "atoll.cli.doctor", raising=False)
    cli.build_app(["--help"])
    assert "atoll.cli.doctor" not in sys.modules
    cli.build_app(["doctor"])
    assert "atoll.cli.doctor" in sys.modules


def test_an_unknown_name_of_the_package_is_an_attribute_error():
    assert "join" in dir(importlib.import_module("atoll"))
    with pytest.raises(AttributeError, match="jion"):
        atoll.jion  # noqa: B018 - looking it up is the point
