"""Changes a valid tape, with correct checksums, so that only its contents are wrong."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from atoll.common.observe.tape.format import END, ENTRY, HEADER, STATE, frame, tape_files
from atoll.common.observe.tape.read import TapedEvent, read_tape
from atoll.common.protocol.records import kind_of, pack
from atoll.core.effects import Send
from atoll.core.messages import FragmentNews, News

Change = Callable[[TapedEvent], TapedEvent | None]
encode = msgspec.msgpack.encode


def edit(root: Path, party: str, change: Change) -> int:
    """Rewrite the tapes of a party. `change` returns a new entry, or None to delete it."""
    changed = 0
    for _, path in tape_files(root / party):
        tape = read_tape(path)
        data = frame(HEADER, encode(tape.header)) + frame(STATE, encode(pack(tape.state)))
        for entry in tape.entries():
            again = change(entry)
            changed += again != entry
            data += packed(again) if again is not None else b""
        path.write_bytes(data + (frame(END, b"") if tape.ended else b""))
    return changed


def packed(entry: TapedEvent) -> bytes:
    event, wanted = entry.event, [(kind_of(effect), effect) for effect in entry.effects]
    return frame(ENTRY, encode((entry.now_s, kind_of(event), event, wanted)))


def once(change: Change, skip: int = 0) -> Change:
    """Apply a change only once, after skipping the first matching entries."""
    left = [skip, 1]

    def only(entry: TapedEvent) -> TapedEvent | None:
        again = change(entry) if left[1] else entry
        if again == entry:
            return entry
        if left[0]:
            left[0] -= 1
            return entry
        left[1] = 0
        return again

    return only


def on_effect(kind: type, change: Callable[[Any], Any]) -> Change:
    """Change each effect of a kind."""

    def changed(entry: TapedEvent) -> TapedEvent:
        effects = [change(each) if isinstance(each, kind) else each for each in entry.effects]
        return replace(entry, effects=effects)

    return changed


def of_fragments(change: Callable[[FragmentNews], FragmentNews]) -> Callable[[News], News]:
    """A change of news that changes each of their fragments."""
    return lambda news: replace(news, fragments=tuple([change(each) for each in news.fragments]))


def on_news_sent(change: Callable[[FragmentNews], FragmentNews]) -> Change:
    """Change the fragments in news that the syncer sends."""
    told = of_fragments(change)
    return on_effect(Send, lambda send: replace(send, message=told(send.message)))


def on_event(kind: type, change: Callable[[Any], Any]) -> Change:
    """Change each event of a kind."""

    def changed(entry: TapedEvent) -> TapedEvent:
        if isinstance(entry.event, kind):
            return replace(entry, event=change(entry.event))
        return entry

    return changed
