"""What `atoll up` shows of a log."""

from __future__ import annotations

import pytest

from atoll.launcher.log_excerpts import (
    CHAINED,
    TRACEBACK,
    crash_excerpt,
    last_command_lines,
    terminal_lines,
)

WHY = "the command exited with code 1"


def test_crash_is_the_scripts_own_and_not_its_launchers_or_the_next_start() -> None:
    own = [f"[rank0]: {TRACEBACK}:", '[rank0]:   File "train.py"', "[rank0]: KeyError: 'label'"]
    torchrun = [f"{TRACEBACK}:", "  File run.py", "errors.ChildFailedError:", *["report"] * 40]
    accelerate = [f"{TRACEBACK}:", "subprocess.CalledProcessError: returned 1"]
    later = [f"12:00 WARNING {WHY}; restarting it in 1 s", *["loading"] * 100]
    assert crash_excerpt("\n".join([*own, *torchrun, *accelerate, *later]), WHY).splitlines() == own


def test_crash_ends_with_the_scripts_error_if_the_launcher_chains_its_own_to_it() -> None:
    own = [f"{TRACEBACK}:", "KeyError: 'label'"]
    accelerate = ["", CHAINED, "", f"{TRACEBACK}:", "subprocess.CalledProcessError: returned 1"]
    assert crash_excerpt("\n".join([*own, *accelerate]), WHY).splitlines() == own


@pytest.mark.parametrize(
    "report",
    [
        "subprocess.CalledProcessError: Command 'train.py' died with <Signals.SIGKILL: 9>.",
        "ChildFailedError:\n  exitcode : -15 (SIGTERM)\nRoot Cause\n  exitcode : -9 (SIGKILL)",
    ],
)
def test_crash_names_the_signal_that_only_the_launcher_has_seen(report: str) -> None:
    *own, ending = crash_excerpt(f"step 1\n{TRACEBACK}:\n{report}", WHY).splitlines()
    assert own == ["step 1"] and "SIGKILL" in ending
    # After an error in one process, a launcher kills those that hang.
    error = f"{TRACEBACK}:\nKeyError: 'label'"
    assert crash_excerpt(f"{error}\n{TRACEBACK}:\n{report}", WHY) == error


def test_last_lines_are_not_those_of_an_earlier_crash() -> None:
    log = f"KeyError: 'label'\n12:00 WARNING {WHY}; restarting it in 1 s\naccuracy 0.9\n"
    assert last_command_lines(log) == "accuracy 0.9"


def test_progress_bar_shows_its_last_state_and_cannot_control_the_terminal() -> None:
    assert terminal_lines("\x1b[31m 1%\r50%\x1b[0m\r\n\n\x1b]0;title\x07") == ["50%", "]0;title"]
