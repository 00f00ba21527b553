"""Rewords advice for the user of `atoll up`.

The syncer and the sites give advice for a run that was started by hand, and don't know better.
Under `up`, the same things are done by changing its command line, and repeating it.
"""

from __future__ import annotations

import re

REPEAT = "repeat this command"
UNDER_UP = {
    r"atoll remove RUN ([\w-]+)": r"{repeat} without \1",
    r"start a new run with `atoll init FOLDER`": "start a new run with --new",
    r"--steps on the command line that creates it, or budget_steps in its run file": "add --steps",
    r'set data = "(own|same|iid)" under \[run\](, and restart the syncer)?': (
        r'add `--data \1` (in a run file: data = "\1" under [run])'
    ),
    r"set allow_duplicate_work = true under \[run\], and restart the syncer": (
        "add --allow-duplicate-work (in a run file: allow_duplicate_work = true under [run])"
    ),
    r"restart the (sites|syncer)": "{repeat}",
    # `--reinvite` writes a new invite once `remove` has deleted the old one from the run's folder.
    r"ask for a new one: `atoll invite RUN NAME`[^.]*": (
        "if it should come back, add --reinvite with its name. If it was revoked from another "
        "machine, first revoke it on this one too"
    ),
    r"`atoll export`( or `atoll down`)?": "`atoll down`",
    r"check that `atoll syncer` is running there \(.*?\), and that": "check that",
    r" \(is `atoll syncer` running\?\)": "",
}


def under_up(text: str, repeat: str = REPEAT) -> str:
    """A sentence, as `atoll up` says it. `repeat` tells the user how to run `up` again."""
    for by_hand, advice in UNDER_UP.items():
        text = re.sub(by_hand, advice.format(repeat=repeat), text)
    return text
