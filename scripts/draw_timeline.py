"""Draw docs/pictures/timeline.svg: one round of one fragment, from the call to the install.

The times are those of the example in `src/atoll/core/method/quorum.py`: a step takes a second,
uploads take 2 s and 4 s, the merge half a second and the download a second.
"""

from __future__ import annotations

from pathlib import Path

PICTURE = Path(__file__).resolve().parent.parent / "docs/pictures/timeline.svg"
LEFT, SECOND, ROW, TOP = 120, 92, 74, 52
STEPS = 7
UPLOAD, MERGE, DOWNLOAD, KEPT = "#2b6cb0", "#0f766e", "#7c6bb0", "#f3d9b1"
OUTLINE = 'fill="none" stroke="#8a9a9a"'
LETTERS = 'font-family="system-ui, sans-serif" fill="#17292b"'
HALF = 0.5
"""Seconds from the call to the end of the current step, when learners can cut."""


def x(at_s: float) -> float:
    """The horizontal position of a time."""
    return LEFT + at_s * SECOND


def text(at_s: float, y: float, words: str, anchor: str = "start", size: int = 13) -> str:
    """A line of text."""
    return (
        f'<text x="{x(at_s):g}" y="{y:g}" text-anchor="{anchor}" font-size="{size}">{words}</text>'
    )


def bar(begin_s: float, end_s: float, y: float, colour: str, words: str) -> str:
    """A bar for something that takes time, with its name inside."""
    box = f'<rect x="{x(begin_s):g}" y="{y:g}" width="{(end_s - begin_s) * SECOND:g}" height="20"'
    middle = (begin_s + end_s) / 2
    label = text(middle, y + 14.5, words, "middle", 12).replace("<text", '<text fill="#fff"')
    return f'{box} rx="4" fill="{colour}"/>{label}'


def line(at_s: float, top: float, bottom: float, style: str) -> str:
    """A vertical line."""
    return f'<line x1="{x(at_s):g}" x2="{x(at_s):g}" y1="{top:g}" y2="{bottom:g}" {style}/>'


def learner(row: int, name: str, upload_s: float) -> list[str]:
    """A learner's steps, and below them its transfers."""
    top, end_s = TOP + row * ROW, STEPS - HALF
    kept = f'<rect x="{x(HALF):g}" y="{top:g}" width="{(end_s - HALF) * SECOND:g}" height="22"'
    return [
        text(-0.15, top + 16, name, "end"),
        f'{kept} fill="{KEPT}"/>',
        f'<rect x="{x(0):g}" y="{top:g}" width="{STEPS * SECOND:g}" height="22" {OUTLINE}/>',
        *(line(HALF + step, top, top + 22, OUTLINE) for step in range(STEPS)),
        *(text(step, top + 16, f"step {step}", "middle", 11) for step in range(1, STEPS)),
        bar(HALF, HALF + upload_s, top + 27, UPLOAD, "upload"),
        bar(5, 6, top + 27, DOWNLOAD, "download"),
    ]


def picture() -> str:
    """The whole drawing."""
    width, height = x(STEPS) + 16, TOP + 3 * ROW + 34
    dashed = 'stroke="#b45309" stroke-width="1.5" stroke-dasharray="4 3"'
    syncer = TOP + 2 * ROW
    moments = ((0, "call"), (HALF, "cut"), (STEPS - HALF, "install"))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:g} {height:g}" {LETTERS}>',
        f'<rect width="{width:g}" height="{height:g}" rx="8" fill="#fff"/>',
        *learner(0, "learner a", 2),
        *learner(1, "learner b", 4),
        text(-0.15, syncer + 15, "syncer", "end"),
        bar(4.5, 5, syncer, MERGE, "merge"),
        text(4.4, syncer + 15, "waits for learner b", "end", 12),
        *(line(at_s, TOP - 14, syncer + 26, dashed) for at_s, _ in moments),
        *(text(at_s, TOP - 20, words, "middle") for at_s, words in moments),
        f'<rect x="{x(0):g}" y="{syncer + 44:g}" width="16" height="14" fill="{KEPT}"/>',
        text(0.25, syncer + 56, "training during the round, which goes into the next cut"),
        "</svg>\n",
    ]
    return "\n".join(parts)


if __name__ == "__main__":
    PICTURE.write_text(picture(), encoding="utf-8")
