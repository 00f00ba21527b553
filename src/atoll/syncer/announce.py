"""The lines that a syncer process (`main.py`) prints when it is ready, or waits as a standby.

A *standby* is a second syncer, which takes over the run when the active syncer is gone. With
`as_json`, each line is a JSON object on standard output, for the program that started the syncer.
Otherwise it is text on standard error.
"""

from __future__ import annotations

import json
import os
import sys

from atoll.syncer.service import SyncerService
from atoll.syncer.standby import EXIT, TAKE_OVER, WAIT, StandbyDecision


def announce_standby(run_name: str, decision: StandbyDecision, as_json: bool) -> None:
    """Print what a standby syncer is about to do, and why."""
    if as_json:
        event = {WAIT: "standby", TAKE_OVER: "takeover", EXIT: "ended"}[decision.action]
        line = {"event": event, "run": run_name, "why": decision.why}
        details = {"after_entry": decision.entry, "pid": os.getpid()}
        print(json.dumps({**line, **details}), flush=True)
        return
    what = {WAIT: "on standby", TAKE_OVER: "taking over", EXIT: "stopping"}[decision.action]
    print(f"{what}: {decision.why}", file=sys.stderr)


def announce_ready(service: SyncerService, as_json: bool) -> None:
    """Print that the service has started, and where it is listening."""
    address = service.address
    if not as_json:
        where = f"is being served at {address}"
        if service.options.uses_mailbox:  # learners use the store, and never see this address
            where = (
                f"is in {service.options.root}; its page is at http://{address}/ on this machine"
            )
        print(f"run {service.settings.name!r} {where}", file=sys.stderr)
        return
    ready = {
        "event": "ready",
        "run": service.settings.name,
        "address": str(address),
        "host": address.host,
        "port": address.port,
        "tls": service.options.tls is not None,
        "pid": os.getpid(),
    }
    print(json.dumps(ready), flush=True)
