"""Records docs/pictures/run.svg: the README's first run, in which a site is killed and comes back.

    make setup-extras && .venv/bin/python scripts/record_run.py

The commands really run, in a terminal that pyte emulates. The picture shows what that terminal has
shown, only sooner. Its title bar has the real time, and says when this script has killed the site.
"""

from __future__ import annotations

import os
import pty
import re
import select
import shutil
import subprocess
import sys
import termios
import time
from collections.abc import Callable
from html import escape
from itertools import groupby, starmap
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil
import pyte

ROOT = Path(__file__).resolve().parent.parent
PICTURE = ROOT / "docs/pictures/run.svg"
UP = "atoll up --name dates --site here --site here -- trl sft --config examples/dates/sft.yaml"
DOWN = "atoll down dates"
SCORE = "python examples/dates/score.py dates-model 2>/dev/null"
VICTIM, KILL_AT_PERCENT = "here-2", 15
LIMIT_S = 900

COLUMNS, ROWS = 100, 24
EVERY_S = 3.0
"""The real time between two frames."""
TRAINING_S, WAITING_S, COMMAND_S, LAST_S = 0.6, 0.15, 1.2, 6.0
"""How long the picture shows a frame: while the run trains, otherwise, with a new command, and at
the end."""
CELL, LINE, MARGIN, BAR = 8.4, 18, 14, 32
"""In pixels: a character's width and height, the space around the text, and the title bar."""
COLOURS = {"default": "e6edf3", "green": "56d364", "brown": "e3b341", "red": "ff7b72"}

Line = tuple[tuple[int, str, str, bool], ...]
"""Stretches of text, each with its column, its colour, and whether it is bold."""


class Frame(NamedTuple):
    """What the terminal has shown, and for how long the picture shows it."""

    title: str
    lines: tuple[Line, ...]
    shown_s: float


class Terminal:
    """Runs commands in a folder, and keeps a frame every few seconds."""

    def __init__(self, folder: str) -> None:
        self.frames: list[Frame] = []
        self.remark = ""
        self.screen = pyte.Screen(COLUMNS, ROWS)
        self._stream = pyte.ByteStream(self.screen)
        self._folder, self._began_s = folder, time.monotonic()

    def type(self, command: str, after_each_frame: Callable[[], None] = lambda: None) -> None:
        """Show the command, and what it prints until it exits."""
        self._stream.feed(f"\x1b[1m$ {command}\x1b[0m\r\n".encode())
        self.keep_frame(COMMAND_S)
        ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (ROWS, COLUMNS))
        process = start(command, self._folder, theirs)
        try:
            while process.poll() is None:
                self._read(ours, EVERY_S)
                self.keep_frame(WAITING_S if self.percent() is None else TRAINING_S)
                after_each_frame()
                if time.monotonic() > self._began_s + LIMIT_S:
                    sys.exit(f"`{command}` hasn't ended after {LIMIT_S} s")
            self._read(ours, 0.2)
        finally:
            process.terminate()
            os.close(ours)
            os.close(theirs)
        print(*self.screen.display, sep="\n")
        if process.wait():
            sys.exit(f"`{command}` has failed with exit code {process.returncode}")

    def _read(self, descriptor: int, for_s: float) -> None:
        """Read for so long, and then until the display is between two updates."""
        until_s = time.monotonic() + for_s
        while select.select([descriptor], [], [], max(0.05, until_s - time.monotonic()))[0]:
            self._stream.feed(os.read(descriptor, 1 << 16))

    def keep_frame(self, shown_s: float) -> None:
        """Add the screen as it is now to the picture."""
        title = f"A real run, in time lapse: {self.clock()}{self.remark}"
        self.frames.append(Frame(title, tuple(map(self._line, range(ROWS))), shown_s))

    def percent(self) -> int | None:
        """The progress that the screen shows; None unless the run is training."""
        found = re.search(
            r"^(?:healthy|degraded) .* (\d+)%", "\n".join(self.screen.display), re.MULTILINE
        )
        return int(found[1]) if found else None

    def clock(self) -> str:
        """The real time so far."""
        minutes, seconds = divmod(int(time.monotonic() - self._began_s), 60)
        return f"{minutes}:{seconds:02}"

    def _line(self, row: int) -> Line:
        cells, stretches, column = self.screen.buffer[row], [], 0
        for style, same in groupby((cells[at] for at in range(COLUMNS)), lambda c: (c.fg, c.bold)):
            text = "".join(cell.data for cell in same)
            if text.strip():
                stretches.append((column, text.rstrip(), *style))
            column += len(text)
        return tuple(stretches)


def start(command: str, folder: str, terminal: int | None = None) -> subprocess.Popen[bytes]:
    """Start a command with this Python's environment activated."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables = os.environ | {"PATH": path, "TERM": "xterm-256color"}
    words = ["sh", "-c", f"exec {command}"]
    return subprocess.Popen(
        words, cwd=folder, env=variables, stdin=terminal, stdout=terminal, stderr=terminal
    )


def trainer_in(folder: str) -> psutil.Process:
    """The victim's `trl`, among the processes that run in our folder."""
    for process in psutil.process_iter(["cwd", "environ"]):
        is_ours = (process.info["cwd"] or "").startswith(folder)
        if is_ours and process.info["environ"].get("ATOLL_NAME") == VICTIM:
            return process
    sys.exit(f"there is no site {VICTIM} to kill")


def record(folder: str) -> list[Frame]:
    """Play the run."""
    shutil.copytree(ROOT / "examples/dates", Path(folder, "examples/dates"))
    terminal = Terminal(folder)

    def kill_once() -> None:
        if (terminal.percent() or 0) >= KILL_AT_PERCENT and not terminal.remark:
            trainer_in(folder).kill()
            terminal.remark = f". At {terminal.clock()}, kill -9 hit the trainer of {VICTIM}"

    try:
        terminal.type(UP, kill_once)
    except BaseException:
        start(f"{DOWN} --discard", folder).wait()
        raise
    terminal.type(DOWN)
    terminal.type(SCORE)
    terminal.keep_frame(LAST_S)
    if not terminal.remark:
        sys.exit("the run has ended before its site was killed")
    return terminal.frames


def svg_of(frames: list[Frame]) -> str:
    """The frames lie side by side, and a CSS animation moves them past the window."""
    width, height = round(COLUMNS * CELL) + 2 * MARGIN, BAR + ROWS * LINE + 2 * MARGIN
    total_s = sum(frame.shown_s for frame in frames)
    ids: dict[Line, int] = {}  # most lines are in many frames
    stops, drawn, at_s = [], [], 0.0
    for number, frame in enumerate(frames):
        stops.append(f"{100 * at_s / total_s:.2f}%{{transform:translateX({-number * width}px)}}")
        at_s += frame.shown_s
        used = "".join(
            f'<use href="#{ids.setdefault(line, len(ids))}" y="{BAR + (row + 1) * LINE + 8}"/>'
            for row, line in enumerate(frame.lines)
            if line
        )
        title = f'<text y="21" fill="#9da7b3">{escape(frame.title)}</text>'
        drawn.append(f'<g transform="translate({number * width + MARGIN})">{title}{used}</g>')
    defined = [f'<g id="{id}">{"".join(starmap(_text, line))}</g>' for line, id in ids.items()]
    size = f'width="{width}" height="{height}"'
    last = f"transform:translateX({-(len(frames) - 1) * width}px)"
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" {size}>',
            '<style>text{font:14px "DejaVu Sans Mono",Menlo,Consolas,monospace;white-space:pre}',
            f"#film{{{last};animation:play {total_s:.1f}s step-end infinite}}",
            "@media (prefers-reduced-motion){#film{animation:none}}",
            f"@keyframes play{{{''.join(stops)}}}</style>",
            f'<rect {size} fill="#0d1117"/>',
            f'<rect width="{width}" height="{BAR}" fill="#21262d"/><defs>',
            *defined,
            '</defs><g id="film">',
            *drawn,
            "</g></svg>\n",
        ]
    )


def _text(column: int, text: str, colour: str, is_bold: bool) -> str:
    """pyte gives a colour by its name, or else in hex. `textLength` keeps any font on the grid."""
    fill = COLOURS.get(
        colour, colour if re.fullmatch("[0-9a-f]{6}", colour) else COLOURS["default"]
    )
    place = f'x="{column * CELL:.1f}" textLength="{len(text) * CELL:.1f}"'
    weight = ' style="font-weight:bold"' if is_bold else ""
    return f'<text {place} fill="#{fill}"{weight}>{escape(text, quote=False)}</text>'


if __name__ == "__main__":
    with TemporaryDirectory(prefix="atoll-") as home:
        PICTURE.write_text(svg_of(record(os.path.realpath(home))), encoding="utf-8")
    print(f"wrote {PICTURE}")
