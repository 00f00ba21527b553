"""A night on rented machines (`machines.py`), with no command running on the user's laptop."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from teacher import NUM_ROWS

from lab import wait_until
from scenarios.machines import ACTIVATE, ROOT, Machines, address_of
from scenarios.test_rented_machines import (
    SCRIPT,
    assert_is_one_machines_model,
    lab,
    resume,
    rows_so_far,
    train_until,
    up,
)
from syncer.client import until

__all__ = ["lab"]  # a fixture
pytestmark = [pytest.mark.heavy, pytest.mark.timeout(2400)]
SERVE_S3 = """
import json, os, pathlib, sys, time
sys.path.append(sys.argv[1])
from s3_server import s3_server
with s3_server(pathlib.Path("s3"), host=sys.argv[2]):
    print(json.dumps({k: v for k, v in os.environ.items() if k.startswith("AWS_")}), flush=True)
    time.sleep(1e6)
"""
SERVE_CHAT = """
from http.server import BaseHTTPRequestHandler, HTTPServer
class Chat(BaseHTTPRequestHandler):
    def do_POST(self):
        with open("chat", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(204)
        self.end_headers()
HTTPServer(("", 8000), Chat).serve_forever()
"""
NOTIFY = "--notify 'curl -fsS --data-binary @- http://bucket:8000/secret-url'"
PLACE_SYNCER = """
import pathlib
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import Places
from atoll.launcher.syncer_place import place_syncer
sites = [{"name": name, "on": f"ssh://root@{name}"} for name in "abcdef"]
file = sites_in({"launch": {"command": "true"}, "site": sites}, "reef")
folder = RunFolder(pathlib.Path("run"), Allowlist.of_file(file))
for _ in range(20):
    survey = PlaceSurvey(Places("reef", folder), folder)
    survey.poll_named_and_earlier(file)
    print(place_syncer(survey, file).place)
"""


@contextmanager
def services(lab: Machines, has_bucket: bool = False) -> Iterator[str]:
    """Run a chat's web server, and perhaps an S3 server. Yields the options that use them."""
    lab.rent("bucket", has_trainer=False)
    servers, options = [lab.start_at("bucket", sys.executable, "-c", SERVE_CHAT)], NOTIFY
    if has_bucket:
        arguments = str(ROOT / "scripts"), address_of("bucket")
        servers.append(lab.start_at("bucket", sys.executable, "-c", SERVE_S3, *arguments))
        lab.variables |= json.loads(next(iter(servers[1].stdout or ())))
        options += " --at s3://runs " + " ".join(f"--secret {name}" for name in lab.variables)
    try:
        yield options
    finally:
        print(*events(lab), sep="\n")
        for server in servers:
            with server:
                server.kill()


def events(lab: Machines, kind: str = "") -> list[dict[str, Any]]:
    chat = lab.folder / "bucket/chat"
    found = map(json.loads, chat.read_text().splitlines() if chat.exists() else [])
    return [event for event in found if kind in ("", event["event"])]


def successors(lab: Machines) -> list[str]:
    return [each["site"] for each in events(lab, "syncer_lost") if "taken over" in each["text"]]


def await_share(lab: Machines, share: float) -> None:
    wait_until(lambda: len(rows_so_far(lab)) > share * NUM_ROWS, f"{share:.0%} of the rows")


def test_run_in_a_bucket_completes_although_two_syncers_vanish(lab: Machines) -> None:
    for name in "abc":
        lab.rent(name)
    with services(lab, has_bucket=True) as options:
        assert "has standbys at b, c" in lab.atoll(up(lab, "a b c", f"{options} --detach", 0.25))
        await_share(lab, 0.25)
        lab.vanish("a")
        lost_at_s = time.monotonic()
        wait_until(lambda: successors(lab), "the first takeover")
        assert time.monotonic() - lost_at_s >= 60
        await_share(lab, 0.7)
        (second,) = successors(lab)
        lab.vanish(second)
        wait_until(lambda: events(lab, "ended"), "the run's end")
        (last,) = {*"bc"} - {second}
        assert successors(lab) == [second, last]
        assert events(lab, "ended")[0]["outcome"] == "complete"
        assert "a" in {event["site"] for event in events(lab, "site_lost")}
        wait_until(lambda: events(lab, "idle"), "the last machine's event")

        assert "finished" in lab.atoll("watch reef --once")
        said = lab.atoll("down reef", 1)
        assert "the model is in reef-model" in said and "ssh://root@a may still cost money" in said
        assert_is_one_machines_model(lab, least_read=0.7)
        lab.assert_clean(last)
        saved = [
            path for path in lab.work.glob("reef-output/*") if path.suffix in (".log", ".html")
        ]
        assert not any("secret-url" in path.read_text() for path in saved)


def test_partition_and_a_silent_store_lose_no_merge(lab: Machines) -> None:
    def status() -> dict[str, Any]:
        found: dict[str, Any] = json.loads(lab.atoll("watch reef --once --json"))
        return found

    for name in "ab":
        lab.rent(name)
    with services(lab, has_bucket=True) as options:
        lab.atoll(up(lab, "a b", f"{options} --detach"))
        train_until(lab, 0.3)
        before = status()
        lab.set_online("bucket", False)
        time.sleep(600)
        lab.set_online("bucket", True)
        time.sleep(20)
        assert not successors(lab), "silence only counts while the store answers"

        lab.keep_apart("a", "bucket")
        wait_until(lambda: successors(lab), "the takeover")
        lab.keep_apart("a", "bucket", are_apart=False)
        wait_until(lambda: (lab.folder / "a/.atoll/reef/syncer/ended").read_text(), "its exit")
        assert status()["progress"] >= before["progress"] and successors(lab) == ["b"]

        # A colleague repeats `up`, which replaces the standby's syncer, and later fetches the run.
        lab.use_laptop("laptop2")
        shutil.copy(SCRIPT, lab.work)
        lab.atoll(up(lab, "a b", f"{options} --detach"))
        resume(lab)
        wait_until(lambda: events(lab, "ended"), "the run's end")
        lab.atoll("down reef")
        assert_is_one_machines_model(lab, least_read=0.8)
        lab.use_laptop("laptop")
        assert "`atoll down` on another machine" in lab.atoll("watch reef --once", 2)
        lab.atoll("down reef --discard")
        lab.assert_clean("laptop", "laptop2", "a", "b")


def test_survivor_tells_the_user_and_a_second_laptop_finishes_the_rescued_run(
    lab: Machines,
) -> None:
    for name in "abcd":
        lab.rent(name)
    with services(lab) as notify:
        lab.atoll(up(lab, "a b", f"{notify} --detach"))
        train_until(lab, 0.3)
        lab.vanish("a")
        until(lambda: events(lab, "syncer_lost"), "the survivor's notification", deadline_s=300)
        lab.atoll(up(lab, "b c", "--rescue --detach"))
        lab.boot("a")
        lab.set_online("a", True)

        lab.use_laptop("laptop2")
        shutil.copy(SCRIPT, lab.work)
        said = lab.atoll("watch reef --once --site ssh://root@a --site ssh://root@b")
        assert "ssh://root@a still has the run from before a rescue" in said
        assert "--site ssh://root@c" in said and re.search(r"healthy, [2-9]\d%", said)
        assert address_of("laptop2") not in (lab.folder / "c/sshd.log").read_text()
        lab.atoll("export reef --out early")
        process = json.loads(lab.atoll("watch reef --once --json"))["sites"]["b"]["process"]
        lab.vanish("c")
        lab.atoll(up(lab, "b d", "--detach"))
        assert json.loads(lab.atoll("watch reef --once --json"))["sites"]["b"]["process"] == process

        lab.use_laptop("laptop")
        said = lab.atoll("watch reef")
        assert "updated run 'reef'" in said and re.search(r"d \d+% of the training", said)
        assert "--site ssh://root@d" in lab.atoll("down reef", 2)
        lab.use_laptop("laptop2")
        said = lab.atoll("down reef")
        assert "ssh://root@a keeps the run from before its rescue" in said
        assert_is_one_machines_model(lab, least_read=0.9)
        assert [*lab.folder.glob("a/.atoll/reef/syncer/run-*/state/reef/log/*")]
        lab.assert_clean("laptop2", "d")
        assert not (lab.folder / "b/.atoll").exists()  # its sshd still waits on c's dead tunnel


def test_machine_is_switched_off_once_it_is_safe_and_two_laptops_start_one_run(
    lab: Machines,
) -> None:
    for name in "ab":
        lab.rent(name)
    with services(lab) as notify:
        start = f"{up(lab, 'a b', f'{notify} --detach', 0.03)} --out {lab.folder}/volume/{{site}}"
        first = lab.start_atoll(start)
        lab.use_laptop("laptop2")
        shutil.copy(SCRIPT, lab.work)
        with first, lab.start_atoll(start) as second:
            said = first.communicate()[0] + second.communicate()[0]
        print(said)
        assert {first.returncode, second.returncode} == {0, 2} and "another `atoll up`" in said
        lab.use_laptop("laptop" if second.returncode else "laptop2")

        wait_until(lambda: len(events(lab, "idle")) == 2, "both machines' events")
        idle = {event["text"].split()[0]: event for event in events(lab, "idle")}
        assert idle["a"]["has_only_model"] and not idle["a"]["is_safe_to_switch_off"]
        assert idle["b"]["is_safe_to_switch_off"] and len(events(lab, "ended")) == 1
        lab.vanish("b")
        said = lab.atoll("down reef")
        assert "ssh://root@b doesn't answer, but has no files to download" in said
        assert_is_one_machines_model(lab)
        lab.boot("b")
        lab.set_online("b", True)
        lab.atoll(re.findall(r"clear it: atoll (.*? --discard)", said)[0])
        lab.assert_clean("a", "b")


def test_first_contact_works_with_what_the_provider_prints(lab: Machines) -> None:
    for name in "abc":
        lab.rent(name)
    home = lab.work.parent
    (home / ".ssh/config").write_text(f"Host c\n  IdentityFile {lab.folder}/key\n")
    shutil.copy(lab.folder / "key", lab.work / "my-key")
    lab.keep_apart("laptop", "b")
    lab.variables["HF_TOKEN"] = "hf_withheld"
    lab.run("b", "ln -sf ../b-sshd.log sshd.log")  # because its home folder becomes read-only
    lab.run("b", 'mount --bind "$HOME" "$HOME"; mount -o remount,bind,ro "$HOME"')
    command = f"python teacher.py --notes {lab.folder}/notes --step_s 0.03"
    (lab.work / "reef.toml").write_text(
        f"""[launch]\ncommand = "{command}"\nsetup = "{ACTIVATE}"
        [[site]]\nname = "a"\non = "ssh -p 22 root@a -i my-key -L 8080:localhost:8080"
        [[site]]\nname = "b"\non = "ssh -l root -J root@c -i my-key b"
        folder = "{lab.folder}/volume"
        """
    )
    said = lab.atoll("up reef.toml", 2)
    assert said.count("SHA256:") == 3 and "add --accept-host-keys" in said
    assert not (home / ".ssh/known_hosts").exists()
    said = lab.atoll("up reef.toml --accept-host-keys --detach")
    assert "doesn't pass HF_TOKEN on" in said
    assert not [*lab.folder.glob("a/.atoll/**/my-key"), *lab.folder.glob("volume/**/my-key")]
    assert "hf_withheld" not in lab.run("a", "cat .atoll/reef/*/{secrets.sh,*.json}")
    assert "finished" in lab.atoll("watch reef")
    lab.atoll("down reef")
    assert_is_one_machines_model(lab)

    hosts = home / ".ssh/known_hosts"
    other_key = shlex.join((lab.folder / "key.pub").read_text().split()[:2])
    hosts.write_text(f"a {other_key}\n")
    pasted = "up --accept-host-keys --site 'ssh root@a -i my-key' -- true"
    assert "Host key verification failed" in lab.atoll(pasted, 2)


def test_syncer_goes_to_the_first_of_six_machines(lab: Machines) -> None:
    for name in "abcdef":
        lab.rent(name, has_trainer=False)
    chosen = lab.run("laptop", shlex.join([sys.executable, "-c", PLACE_SYNCER]))
    assert chosen.split() == ["ssh://root@a"] * 20
