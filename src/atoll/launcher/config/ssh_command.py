"""Reads an `ssh` command as a provider prints it, so that the user can paste it as a place.

    ssh -p 40001 root@host -i key    the place ssh://root@host:40001, and the options -i key

The options belong to the user's machine, so they are kept apart from the place, which the run's
machines also see (`Allowlist.ssh_options`).
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import NamedTuple

from atoll.core.settings import SettingsError

WITH_VALUE = ("-p", "-i", "-l", "-J", "-L")
"""`-L` is ignored: providers add it to forward a notebook's port."""
IGNORED = ("-t", "-T")
_LOGIN = re.compile(r"(?P<login>([\w.][\w.@-]*@)?\w[\w.-]*)(:(?P<port>[0-9]{1,5}))?")


class PlaceText(NamedTuple):
    """What the user has written after `--site`, or as `on` in a run file."""

    place: str
    ssh_options: tuple[str, ...] = ()
    """The options `-i` and `-J`, as arguments for `ssh`."""
    args: str = ""
    """The rest: arguments for the site's training command."""

    @property
    def without_args(self) -> str:
        """The place with its SSH options, as `on` in a run file."""
        if not self.ssh_options:
            return self.place
        login, _, port = self.place.removeprefix("ssh://").partition(":")
        return shlex.join(["ssh", *(["-p", port] if port else []), *self.ssh_options, login])


def read_place(text: str) -> PlaceText:
    """Split a place or an `ssh` command from the arguments after it. Raises SettingsError."""
    first, _, rest = text.strip().partition(" ")
    if first != "ssh":
        return PlaceText(first, args=rest.strip())
    try:
        words = shlex.split(rest)
    except ValueError as error:
        raise SettingsError(f"{text!r}: {error}") from None
    values: dict[str, str] = {}
    destination = ""
    while words and not words[0].startswith("--"):
        if destination and not words[0].startswith("-"):
            break
        word = words.pop(0)
        if not word.startswith("-"):
            destination = word
        elif word[:2] in WITH_VALUE and (word[2:] or words):
            values[word[:2]] = word[2:] or words.pop(0)
        elif word not in IGNORED:
            raise SettingsError(
                f"{text!r}: Atoll takes -p, -i, -l and -J with a value each, but not {word}. Put "
                "other options of ssh into ~/.ssh/config, and `--` before the site's arguments"
            )
    if not destination:
        raise SettingsError(f"{text!r} names no machine: write it as in 'ssh -p 2222 me@box'")
    args = shlex.join(words[1:] if words[:1] == ["--"] else words)
    return PlaceText(_place_of(destination, values), _options_in(values), args)


def login_arguments(login: str) -> list[str]:
    """The arguments of `ssh` for [USER@]HOST[:PORT]. Raises SettingsError for any other text, which
    `ssh` might take for an option, or hand to a shell.
    """
    found = _LOGIN.fullmatch(login)
    if found is None:
        raise SettingsError(f"{login!r}: write HOST, USER@HOST or USER@HOST:PORT")
    return [*(["-p", found["port"]] if found["port"] else []), found["login"]]


def _place_of(destination: str, values: dict[str, str]) -> str:
    user, _, host = destination.removeprefix("ssh://").rpartition("@")
    user = values.get("-l", user)
    port = f":{values['-p']}" if "-p" in values else ""
    return f"ssh://{user}{'@' if user else ''}{host}{port}"


def _options_in(values: dict[str, str]) -> tuple[str, ...]:
    options = []
    if "-i" in values:
        options += ["-i", str(Path(values["-i"]).expanduser().absolute())]
    if "-J" in values:
        for jump_host in values["-J"].split(","):
            login_arguments(jump_host.removeprefix("ssh://"))
        options += ["-J", values["-J"]]
    return tuple(options)


def ssh_options_in(places: list[PlaceText]) -> dict[str, tuple[str, ...]]:
    """The SSH options of those places that have any, by login, such as "root@host:40001"."""
    return {
        each.place.removeprefix("ssh://"): each.ssh_options for each in places if each.ssh_options
    }
