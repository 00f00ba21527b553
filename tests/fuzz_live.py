"""Sends garbage to a real syncer while a learner trains.

    python tests/fuzz_live.py --inputs 1000000
    python tests/fuzz_live.py --inputs 100000 --letters      # to a run without a server

Some senders have no invite, and send bytes and requests. Others have one: they join, and then send
wrong states, pseudo-gradients and letters. The inputs are valid ones with random changes.

The syncer must keep running and merge the learner's work. No thread may die, no answer may have
status 500, and the log must have no errors. Prints the seed. The same seed sends the same inputs.
"""

from __future__ import annotations

import argparse
import http.client
import json
import logging
import math
import random
import resource
import socket
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from atoll.syncer import allowance

sys.path[:0] = [str(Path(__file__).resolve().parents[1] / part) for part in ("src", "tests")]

import torch  # noqa: E402
from torch import nn  # noqa: E402
from websockets.exceptions import WebSocketException  # noqa: E402

import atoll  # noqa: E402
from atoll.common.protocol import WireError  # noqa: E402
from atoll.common.protocol.constants import PROTOCOL  # noqa: E402
from atoll.common.protocol.frames import encode  # noqa: E402
from atoll.common.protocol.invite import invite_to  # noqa: E402
from atoll.common.protocol.letters import IN, Asked, Letter, Postbox, seal  # noqa: E402
from atoll.common.protocol.passes import Role, issue  # noqa: E402
from atoll.common.store import StoreError  # noqa: E402
from atoll.common.store.folder import FolderBlobs  # noqa: E402
from atoll.core.ids import PseudoGradient, PseudoGradientId  # noqa: E402
from atoll.core.messages import LearnerReport  # noqa: E402
from atoll.tensors import Layout  # noqa: E402
from atoll.tensors.tiles import HEADER_BYTES  # noqa: E402
from syncer.client import (  # noqa: E402
    LANE,
    ROOT,
    RUN,
    SECRET,
    Client,
    Http,
    serving,
    settings_of,
)
from tiled import files_of  # noqa: E402

PATHS = [
    "/", "/healthz", "/metrics", "/api/status", "/api/history?after=0", f"{ROOT}/settings",
    f"{ROOT}/layout", f"{ROOT}/model-files", f"{ROOT}/fragments/0",
    f"{ROOT}/fragments/1?base=0", f"{ROOT}/initial/1/commit", f"{ROOT}/evaluation?loss=2",
    f"{ROOT}/pseudo-gradients/guest.1.1/0/commit", f"{ROOT}/control",
    f"{ROOT}/stop", f"{ROOT}/retire?learner=a", f"{ROOT}/revoke?name=a",
]  # fmt: skip
PATHS += [
    f"{LANE}{ROOT}/{each}"
    for each in (
        "initial/0/0", "pseudo-gradients/guest.1.1/0/0", "pseudo-gradients/a.1.9/1/0",
        *(f"f/00/00000000-0001-000001.all.{end}" for end in ("0000", "spare0", "folded0000")),
    )
]  # fmt: skip
METHODS = ["GET", "PUT", "POST", "HEAD", "DELETE", "PATCH", "OPTIONS", "BREW"]
ODD = ["", "0", "-1", "9" * 30, "\u00e4", "%00", "..", "a" * 3000, "null", "[]", "{}", "1e999"]
NUMBERS = [0, 1, 2, 3, 7, 100, 10**6, 2**31, 2**53 - 1]
TIMES = [0.0, 1e-300, 0.01, 1.0, 1e5, 1e18]
IMPOSSIBLE = [-1, 2**53, 2**63, 10**30]
"""Numbers that are always refused. They are rare, because the syncer then closes the connection."""
ANSWER_S = 2.0
"""Timeout for answers. None comes if a request has fewer bytes than its header says."""
HEAL_S = 60.0
"""Work must be merged again within this time after the last input."""
GUEST = issue(SECRET, "guest")


def changed(text: str, dice: random.Random) -> str:
    """The text with a random part replaced, doubled or removed."""
    at = dice.randrange(len(text) + 1)
    to = min(len(text), at + dice.randrange(8))
    return text[:at] + dice.choice([*ODD, text[at:to] * 2]) + text[to:]


def body(dice: random.Random) -> bytes:
    kind = dice.randrange(5)
    if kind == 0:
        return b""
    if kind == 1:
        return dice.randbytes(dice.choice([1, 100, 520, 5000]))
    plain = {"tiles": ["0" * 32], "pseudo_gradient": None, "texts": {}, "x": [1]}
    text = json.dumps(plain)
    return (changed(text, dice) if kind > 2 else text).encode(errors="replace")


def path(dice: random.Random) -> str:
    text = dice.choice(PATHS)
    if dice.random() < 0.4:
        return "".join(c for c in changed(text, dice) if "!" <= c <= "~") or "/"
    return text


def headers(dice: random.Random) -> dict[str, str]:
    fields = {"Atoll-Protocol": str(PROTOCOL)}
    if dice.random() < 0.2:
        name = dice.choice(["Atoll-Protocol", "Atoll-Learner", "Content-Length"])
        value = changed("520", dice)
        fields[name] = "".join(c for c in value if " " <= c <= "~")
    return fields


class Attack:
    """One sender with its own random numbers."""

    def __init__(self, port: int, layout: Layout, seen: Counter[str], dice: random.Random) -> None:
        self.port, self.layout, self.seen, self.dice = port, layout, seen, dice

    def _host(self) -> tuple[str, int]:
        """A random address to send from. The syncer soon blocks a single one."""
        return f"127.1.{self.dice.randrange(4)}.{self.dice.randrange(1, 250)}", 0

    def _number(self, possible: Sequence[float] = NUMBERS) -> Any:
        return self.dice.choice(possible if self.dice.random() < 0.995 else IMPOSSIBLE)

    # ------------------------------------------------------------ without an invite

    def shout(self, until: int) -> None:
        """Send bytes that look like a request or like TLS."""
        dice = self.dice
        for _ in range(until):
            lines = [f"{dice.choice(METHODS)} {path(dice)} HTTP/1.1", "Host: x"]
            lines += dice.sample(
                [
                    "Transfer-Encoding: chunked", "Content-Length: 5", "Expect: 100-continue",
                    "Connection: Upgrade", "Upgrade: websocket", "Content-Encoding: gzip",
                    f"Authorization: {GUEST.authorization}", "Sec-WebSocket-Version: 13",
                ],
                dice.randrange(5),
            )  # fmt: skip
            text = changed("\r\n".join([*lines, "", "5\r\nhello\r\n0\r\n\r\n"]), dice)
            data = dice.choice([b"", b"", b"", b"\x16\x03\x01"]) + text.encode(errors="replace")
            where, at = ("127.0.0.1", self.port), self._host()
            with suppress(OSError), socket.create_connection(where, 5.0, at) as s:
                s.settimeout(0.01)
                s.sendall(data)
                self.seen[f"raw {s.recv(12)[9:].decode(errors='replace')}"] += 1

    # ------------------------------------------------------------ with an invite

    def ask(self, until: int) -> None:
        """Send requests over connections that stay open."""
        dice = self.dice
        connection = http.client.HTTPConnection(
            "127.0.0.1", self.port, timeout=ANSWER_S, source_address=self._host()
        )
        observer = issue(SECRET, "guest", Role.OBSERVER)
        passes = [*[GUEST.authorization] * 6, observer.authorization, "", "Bearer x"]
        for _ in range(until):
            data, at = body(dice), path(dice)
            if at.startswith(LANE) and dice.random() < 0.9:
                connection.close()  # the first request decides whether a merger gets it
            said = headers(dice) | {"Authorization": dice.choice(passes)}
            try:
                connection.request(dice.choice(METHODS), at, data, said)
                answer = connection.getresponse()
                answer.read()
                self.seen[str(answer.status)] += 1
                if answer.status == 500:
                    print("500 at", at, data[:200], said, flush=True)
            except (OSError, http.client.HTTPException, ValueError) as error:
                self.seen[type(error).__name__] += 1
                connection.close()
                connection.source_address = self._host()  # type: ignore[attr-defined]

    def take_part(self, until: int) -> None:
        """Join, then send random states and pseudo-gradients."""
        number = 0
        while number < until:
            client = Client(self.port, "guest", f"p{number}", self.layout, pass_=GUEST)
            with suppress(OSError, WebSocketException, EOFError, AssertionError):
                client.hello()
                self.seen["joined"] += 1
                for _ in range(self.dice.randrange(1, 500)):
                    number += 1
                    self._act(client)
            client.close()
            number += 1

    def _act(self, client: Client) -> None:
        dice, now = self.dice, client.standing
        if dice.random() < 0.1:
            self._contribute(client)
            return
        said = self._standing(replace(now, number=now.number + 1))
        client.standing = replace(now, number=now.number + 1)
        with suppress(WireError, OverflowError):
            frame = encode(said)
            client.socket.send(changed(frame, dice) if dice.random() < 0.002 else frame)
            self.seen["frames"] += 1
        with suppress(TimeoutError):
            client.socket.recv(timeout=0)  # the syncer disconnects learners that don't read

    def _standing(self, now: LearnerReport) -> LearnerReport:
        """A valid standing in which some fields are random."""
        dice = self.dice
        odd: dict[str, Callable[[], Any]] = {
            "number": lambda: self._number(),
            "epoch": lambda: self._number(),
            "heard": lambda: self._number(),
            "step": lambda: self._number(),
            "tokens": lambda: self._number(),
            "step_s": lambda: self._number(TIMES),
            "metrics": lambda: {"loss": self._number(TIMES), "x": self._number(TIMES)},
            "step_age_s": lambda: self._number(TIMES),
            "fetch_s": lambda: self._number(TIMES),
            "busy": lambda: dice.choice(ODD),
            "troubles": lambda: tuple(
                dice.choices(["disk", "clock", "", "x"], k=dice.randrange(4))
            ),
            "sending": lambda: tuple(self._described(now) for _ in range(dice.randrange(4))),
            "sent": lambda: tuple(self._described(now) for _ in range(dice.randrange(4))),
            "ahead": lambda: self._number(),
            "lease": lambda: self._number(),
        }
        if dice.random() < 0.001:
            return replace(now, leaving="enough", is_done=dice.random() < 0.5)
        step = now.step + 1
        now = replace(now, step=step, tokens=100 * step, step_s=0.01)
        return replace(
            now, **{name: odd[name]() for name in dice.sample(list(odd), dice.randrange(4))}
        )

    def _described(self, now: LearnerReport) -> PseudoGradient:
        dice = self.dice
        life = now.incarnation if dice.random() < 0.9 else self._number()
        first = self._number([0, 0, 100, *NUMBERS])
        steps = self._number([1, 2, 10, *NUMBERS])
        return PseudoGradient(
            PseudoGradientId("guest", life, self._number([*range(1, 20), *NUMBERS])),
            dice.choice([0, 0, 1, 1, 2, -1]),
            self._number([0, 1, 2, *NUMBERS]),
            first,
            first + self._number([100, 1000, *NUMBERS]),
            steps,
            self._number([0, 1, 2, *NUMBERS]),
            steps + dice.choice([0, 1, 100]),
        )

    def _contribute(self, client: Client) -> None:
        """Upload a random pseudo-gradient."""
        dice, pseudo_gradient = self.dice, self._described(client.standing)
        if dice.random() < 0.5:  # a valid pseudo-gradient with random values
            now, fragment = client.standing, dice.randrange(2)
            id, base = (
                PseudoGradientId("guest", now.incarnation, now.number),
                client.chain(fragment).version,
            )
            first = max(0, now.tokens - 100)
            pseudo_gradient = PseudoGradient(
                id, fragment, base, first, first + 100, 1, 0, max(1, now.step)
            )
        fragment = pseudo_gradient.fragment % self.layout.num_fragments
        values = torch.randn(self.layout.fragments[fragment].numel)
        values *= dice.choice([0.0, 0.01, 1.0, 1e30])
        files = files_of(self.layout.tiles[fragment], "bf16", values)
        where = f"{ROOT}/pseudo-gradients/{pseudo_gradient.id}/{pseudo_gradient.fragment}"
        for tile, data in enumerate(files):
            if dice.random() < 0.2:
                num_kept = dice.choice([0, HEADER_BYTES])
                files[tile] = data[:num_kept] + dice.randbytes(len(data) - num_kept)
            for each in dice.choice([[files[tile]], [files[tile], data, b"x"], []]):
                self.seen[f"tile {client.http.put_tile(where, tile, each).status}"] += 1
        reply = client.http.commit(where, files, pseudo_gradient)
        self.seen[f"pseudo-gradient {reply.status}"] += 1
        self.seen["500"] += reply.status == 500

    # ------------------------------------------------------------ letters

    def write(self, blobs: FolderBlobs, until: int) -> None:
        """Write letters, some of them damaged or with a wrong name."""
        dice = self.dice
        for number in range(until):
            place = Postbox(
                "guest", dice.choice(["guest", "guest", "", "honest"]), str(number // 3)
            )
            data = body(dice)
            request = Asked(
                self._number(),
                dice.choice([*METHODS, "GET /x\r\n", "\u00e4"]),
                dice.choice([path(dice), changed(path(dice), dice)]),
                data,
                dice.choice(["", "ticket"]),
            )
            frame = encode(LearnerReport("guest", "p", self.layout.fingerprint(), number + 1))
            letter = Letter(
                dice.choice([number, *NUMBERS]),
                changed(frame, dice),
                (request,) * dice.choice([0, 1, 1, 2]),
                dice.random() < 0.1,
            )
            name = place.letter(number)
            if dice.random() < 0.05:
                name = f"{IN}/guest/{changed('7/8', dice).strip('./')[:200] or 'x'}"
            with suppress(OSError, ValueError, OverflowError, StoreError):
                data = seal(GUEST, name, letter)
                blobs.create(
                    name, data if dice.random() < 0.9 else data[: dice.randrange(len(data))]
                )
                self.seen["letters"] += 1


class Errors(logging.Handler):
    """Collects errors from the log."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        """Keep and print errors, except those of the attackers' own connections."""
        if record.name.startswith("websockets"):
            return
        if record.exc_info or record.levelno >= logging.ERROR:
            self.found.append(record.getMessage())
            print(logging.Formatter().format(record), flush=True)


def main() -> int:
    """Send all inputs. The exit code is 1 if the syncer failed."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--inputs", type=int, default=20_000)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument(
        "--letters", action="store_true", help="send letters to a run without a server"
    )
    arguments = parser.parse_args()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # as the syncer's process does
    allowance.BURST_S = math.inf  # or the guest would get only ten inputs a second
    errors, seen = Errors(), Counter[str]()
    logging.getLogger().addHandler(errors)
    threading.excepthook = lambda died: errors.found.append(f"{died.thread}: {died.exc_value!r}")
    settings = settings_of(memory_bytes=1 << 22, budget_tokens=10**15)
    with (
        tempfile.TemporaryDirectory() as root,
        serving(Path(root), settings, new=True, uses_mailbox=arguments.letters) as service,
    ):
        place = f"{root}/{RUN}" if arguments.letters else ""
        invite = invite_to(RUN, (service.address,), "", SECRET, place)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16))
        with atoll.join(model, invite=invite, name="honest") as learner:
            http = Http(service.address.port)

            def merges() -> int:
                """The number of merges, or 0 if the newest has no work of the honest learner."""
                http.close()  # the syncer may have closed the idle connection
                status = http.status()
                is_merged = status["learners"].get("honest", {}).get("merged_in")
                return int(status["tally"]["merges"]) if is_merged else 0

            def train_while(condition: Callable[[], bool]) -> None:
                while condition():
                    assert learner.step(tokens=100), learner.why_over
                    time.sleep(0.02)

            train_while(lambda: not merges())
            layout = Layout.from_dict(http.ask("GET", f"{ROOT}/layout").plain)

            def attack(number: int) -> Attack:
                dice = random.Random(f"{arguments.seed}/{number}")
                return Attack(service.address.port, layout, seen, dice)

            def task(part: float, send: Callable[[int], None]) -> threading.Thread:
                return threading.Thread(target=send, args=(round(part * arguments.inputs),))

            if arguments.letters:
                threads = [task(1.0, partial(attack(0).write, FolderBlobs(Path(place))))]
            else:
                guests = [task(0.2, attack(n).ask) for n in (1, 2)]
                threads = [task(0.1, attack(0).shout), *guests, task(0.5, attack(3).take_part)]
            for thread in threads:
                thread.start()
            train_while(lambda: any(thread.is_alive() for thread in threads))
            enough, until_s = service.counts.merges + 10, time.monotonic() + HEAL_S
            train_while(lambda: merges() < enough and time.monotonic() < until_s)
            is_merged = merges() >= enough
            http.close()
    report = {"seed": arguments.seed, "merges": enough - 10, **dict(seen.most_common())}
    print(json.dumps({**report, "errors": errors.found[:20]}), flush=True)
    return int(seen["500"] > 0 or bool(errors.found) or not is_merged)


if __name__ == "__main__":
    sys.exit(main())
