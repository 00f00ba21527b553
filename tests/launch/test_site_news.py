"""What `atoll up` shows of a log."""

from __future__ import annotations

from atoll.launch.site_news import TRACEBACK, crash_in, own_last_lines, shown_lines

WHY = "the command exited with code 1"


def test_crash_is_the_scripts_own_and_not_its_launchers_or_the_next_start() -> None:
    own = [f"[rank0]: {TRACEBACK}:", '[rank0]:   File "train.py"', "[rank0]: KeyError: 'label'"]
    torchrun = [f"{TRACEBACK}:", "  File run.py", "errors.ChildFailedError:", *["report"] * 40]
    accelerate = [f"{TRACEBACK}:", "subprocess.CalledProcessError: returned 1"]
    later = [f"12:00 WARNING {WHY}; starting it again in 1 s", *["loading"] * 100]
    assert crash_in("\n".join([*own, *torchrun, *accelerate, *later]), WHY).splitlines() == own


def test_last_lines_are_not_those_of_an_earlier_crash() -> None:
    log = f"KeyError: 'label'\n12:00 WARNING {WHY}; starting it again in 1 s\naccuracy 0.9\n"
    assert own_last_lines(log) == "accuracy 0.9"


def test_progress_bar_shows_its_last_state_and_cannot_control_the_terminal() -> None:
    assert shown_lines("\x1b[31m 1%\r50%\x1b[0m\r\n\n\x1b]0;title\x07") == ["50%", "]0;title"]
