"""What a hostile guest and a flood of strangers cost an honest run, both at once.

    python benchmarks/flood.py                  # quiet and attacked runs in turn, 15 minutes
    python benchmarks/flood.py --trusted        # the same attack without the limits for guests
    python benchmarks/flood.py --same-address   # the requests come from the learners' own address

Seven learners train a small decoder over TLS, each in its own process. In every second run

* a guest claims 20 times their speed and 50 times their tokens, and pushes the model in a direction
  of its own;
* another guest asks for metrics and for full copies of a tile over 100 connections, and sends pings
  as fast as it can;
* strangers begin 200 TLS handshakes a second, half of them with the merger, and then fall silent.

Real learners and attackers have machines of their own, so here they all run at a lower priority
than the syncer. Otherwise the attackers do harm just by keeping its cores busy
(docs/decisions/guests.md).

It prints how much of the honest work is merged, the held-out loss, how long a ping takes on a
control connection, and how many connections the strangers really opened. It exits with 1 if the
attack raises the loss by more than 3% on average, or if the strangers connect a tenth too rarely.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import multiprocessing
import os
import selectors
import socket
import ssl
import threading
import time
from contextlib import AbstractContextManager, suppress
from ctypes import c_long
from functools import partial
from statistics import fmean, median, quantiles

import torch
from _common import instructions, machine
from _syncer import ScriptedSyncer
from websockets.exceptions import WebSocketException
from websockets.sync.client import ClientConnection, connect

import atoll
from atoll.common.links import LinkError
from atoll.common.links.bulk_connection import Request
from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.over_network import NetworkTransport
from atoll.common.protocol.constants import CONTROL, LANE
from atoll.common.protocol.frames import encode
from atoll.common.protocol.invite import Invite
from atoll.common.protocol.passes import Role
from atoll.common.protocol.tls import CURVE
from atoll.common.store.log.chain import folded_name
from atoll.core.messages import LearnerReport
from atoll.demo.trainer.data import load_batch, load_sources
from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.settings import DataSettings, ModelSettings, OptimizerSettings
from atoll.demo.trainer.step import build_optimizer, evaluate, set_learning_rate, train_step

MODEL = ModelSettings(context=64)
BATCH, STEP_S, LR = 4, 0.3, 3e-3
TOKENS = BATCH * MODEL.context
OUR_HOST, PEST_HOST = "127.0.0.1", "127.0.2.1"
MOST_DAMAGE = 1.03
LEAST_OF_RATE = 0.9
NICENESS = 10


def train(invite: Invite, seed: int, site: int, num_steps: int) -> tuple[float, float]:
    """An honest learner. Returns the share of its work that was merged, and the final loss."""
    os.nice(NICENESS)
    logging.disable()
    torch.set_num_threads(1)
    model, data = build_model(MODEL, seed), load_sources(DataSettings(), MODEL.context)
    optimizer = build_optimizer(model, OptimizerSettings())
    dice = torch.Generator().manual_seed(100 * seed + site)
    with atoll.join(model, optimizer, invite=invite, name=f"site-{site}") as learner:
        began_s = time.monotonic()
        for step in range(1, num_steps + 1):
            set_learning_rate(optimizer, LR * min(step / 20, 1 - step / num_steps))
            windows = torch.randint(len(data.train), (BATCH,), generator=dice).tolist()
            train_step(model, optimizer, load_batch(data.train, windows))
            learner.step(tokens=TOKENS)
            time.sleep(max(0.0, began_s + step * STEP_S - time.monotonic()))
        driver = learner._runtime._processes.driver  # noqa: SLF001  # only its ledgers have this metric
        assert driver is not None
        merged = fmean(each.ledger.merged for each in driver.core.state.holdings)
        with learner.merged():
            loss = evaluate(model, data.held_out, 16, 16)
    return merged / (num_steps * TOKENS), loss


@torch.no_grad()
def lie(invite: Invite, strength: float) -> None:
    """Claim much, and always push the same way."""
    os.nice(NICENESS)
    logging.disable()
    torch.set_num_threads(1)
    model = build_model(MODEL, 0)
    pushes = [strength * LR / 20 * torch.randn_like(each) for each in model.parameters()]
    with atoll.join(model, invite=invite, name="liar") as learner:
        while learner.step(tokens=50 * TOKENS):
            for each, push in zip(model.parameters(), pushes, strict=True):
                each.add_(push)
            time.sleep(STEP_S / 20)


def control(invite: Invite) -> AbstractContextManager[ClientConnection]:
    endpoint = endpoint_of(invite)
    url = f"wss://{endpoint.addresses[0]}{endpoint.path(CONTROL)}"
    return connect(url, ssl=endpoint.tls, additional_headers=endpoint.headers(), proxy=None)


def pester(invite: Invite, host: str) -> None:
    """Ask for metrics and for sums of steps, which are expensive, and send pings."""
    os.nice(NICENESS)
    logging.disable()
    # The syncer limits new connections by address, so it matters where these come from.
    socket.create_connection = partial(socket.create_connection, source_address=(host, 0))
    transport = NetworkTransport(endpoint_of(invite.watch_only()))

    def ask(for_tiles: bool) -> None:
        connection = transport.connect()
        while True:
            try:
                if for_tiles:
                    name = transport.chain(connection, 0, -1, 0).newest.name
                    transport.get(connection, 0, folded_name(name, 0), 1 << 25)
                else:
                    connection.ask(Request("GET", "/metrics"))
            except LinkError:
                time.sleep(0.5)  # or this process takes the cores that the learners need

    for for_tiles in 50 * (False, True):
        threading.Thread(target=ask, args=(for_tiles,), daemon=True).start()
    empty_pings = 1000 * b"\x89\x80\0\0\0\0"
    while True:
        with suppress(OSError, WebSocketException), control(invite) as connection:
            while True:
                connection.socket.sendall(empty_pings)
        time.sleep(0.5)


def client_hello(word: str) -> bytes:
    """The first message of a TLS handshake. The answer to it takes a key and a signature."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_ecdh_curve(CURVE)
    context.set_alpn_protocols([word])
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=OUR_HOST).do_handshake()
    return outgoing.read()


def strangers(port: int, interval_s: float, num_hosts: int, num_opened: c_long) -> None:
    """Begin handshakes, and keep the connections until the syncer closes them.

    They repeat the same two hellos, which costs them almost nothing. Whole handshakes would cost
    them more than the syncer, and they would never reach their connection rate.
    """
    os.nice(NICENESS)
    hosts = itertools.cycle([f"127.0.1.{number + 1}" for number in range(num_hosts)])
    hellos = itertools.cycle([client_hello("http/1.1"), client_hello(LANE.format(lane=0))])
    selector = selectors.DefaultSelector()
    next_s = time.monotonic()
    while True:
        if time.monotonic() >= next_s:
            next_s += interval_s
            with suppress(OSError):
                connection = socket.create_connection((OUR_HOST, port), 1.0, (next(hosts), 0))
                num_opened.value += 1
                selector.register(connection, selectors.EVENT_READ, connection)
                connection.sendall(next(hellos))
        for key, _ in selector.select(next_s - time.monotonic()):
            if has_ended(key.data):
                selector.unregister(key.data)
                key.data.close()


def has_ended(connection: socket.socket) -> bool:
    """Discard what has arrived. True if the other side has closed the connection."""
    try:
        return not connection.recv(1 << 16)
    except OSError:
        return True


def one_run(options: argparse.Namespace, seed: int, is_attacked: bool) -> float:
    """Prints a row of the table, and returns the loss."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["atoll.learner", "atoll.demo.trainer.step", "torch._dynamo"])
    settings = {"protocol": {"M": options.learners + 1}, "uplink": "int4"}
    role = Role.TRUSTED if options.trusted else Role.LEARNER
    with ScriptedSyncer(settings, tls=True) as syncer, context.Pool(options.learners) as pool:
        sites = [(syncer.invite, seed, site, options.steps) for site in range(options.learners)]
        results = pool.starmap_async(train, sites, chunksize=1)
        while not results.ready() and not syncer.status().get("trained"):
            time.sleep(0.2)
        port = syncer.invite.addresses[0].port
        pest_host = OUR_HOST if options.same_address else PEST_HOST
        num_opened = context.RawValue(c_long)
        attackers = [
            context.Process(target=lie, args=(syncer.invite_for("liar", role), options.strength)),
            context.Process(target=pester, args=(syncer.invite_for("pest", role), pest_host)),
            context.Process(target=strangers, args=(port, 1 / options.rate, 50, num_opened)),
        ] * is_attacked
        pings_s, began_s, cpu_s = list[float](), time.monotonic(), syncer.cpu_s()
        with control(syncer.invite) as connection:
            # Without a first message, the syncer would close the connection.
            connection.send(encode(LearnerReport("probe", "probe", "no layout", 1)))
            for each in attackers:
                each.daemon = True
                each.start()
            while not results.ready():
                sent_s = time.perf_counter()
                connection.ping().wait()
                pings_s.append(time.perf_counter() - sent_s)
                time.sleep(0.05)
        took_s = time.monotonic() - began_s
        load = (syncer.cpu_s() - cpu_s) / took_s
        for each in attackers:
            assert each.is_alive(), "an attacker has crashed"
            each.kill()
            each.join()
        merged, losses = zip(*results.get(), strict=True)
    pings = f"{1e3 * median(pings_s):.1f} / {1e3 * quantiles(pings_s, n=100)[98]:.0f} ms"
    run = "attacked" if is_attacked else "quiet"
    loss: float = median(losses)
    row = f"| {seed} | {run} | {fmean(merged):.1%} | {loss:.3f} | {pings} | {load:.0%} |"
    rate = num_opened.value / took_s
    print(f"{row} {rate:.0f} |", flush=True)
    if is_attacked and rate < LEAST_OF_RATE * options.rate:
        raise SystemExit("the strangers fell behind: the syncer's backlog or this machine is full")
    return loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rate", type=float, default=200.0, help="strangers per second")
    parser.add_argument("--learners", type=int, default=7, help="number of honest ones")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--strength", type=float, default=0.5, help="of the liar's push")
    parser.add_argument("--trusted", action="store_true", help="the attackers are trusted")
    parser.add_argument("--same-address", action="store_true", help="as behind one proxy")
    options = parser.parse_args()
    print(machine(), instructions())
    print("| seed | run | merged | loss | ping, median / 99 % | syncer's core | strangers/s |")
    damages = []
    for seed in range(options.seeds):
        quiet_loss = one_run(options, seed, is_attacked=False)
        damages.append(one_run(options, seed, is_attacked=True) / quiet_loss)
    if fmean(damages) > MOST_DAMAGE:
        raise SystemExit(f"the attack raised the loss by {fmean(damages) - 1:.1%}")


if __name__ == "__main__":
    main()
