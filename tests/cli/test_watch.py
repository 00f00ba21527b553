"""`atoll watch`: its output, with TLS, and without a syncer."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from atoll.cli.headline import headline
from atoll.cli.summary import json_summary
from atoll.cli.watch import status_line, view
from atoll.common.observe.dashboard.past import Past
from atoll.common.observe.status import is_at_rest, save_status
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_to, read_invite, write_invite
from atoll.common.protocol.passes import new_secret
from atoll.common.watcher import Poll, Watcher
from atoll.core import problems
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.template import run_file_text
from atoll.launcher.overview import monitoring
from cli.served import command, served
from common.observe.dashboard.made_up import completed
from launcher.records import record_up

WAITING = "1 of 2 required sites are live"
STATUS: Any = {
    "phase": "training",
    "waiting": WAITING,
    "health": {
        "state": "stopped",
        "why": WAITING,
        "for_s": 90.0,
        "last_merge_s": 95.0,
        "progress": 0.24,
        "tokens_per_s": 1234.0,
        "left_s": None,
    },
    "participation": 0.75,
    "times": {"training": 1000.0},
    "registered": 2,
    "live": 1,
    "busy": 0,
    "away": 1,
    "trained": 250_000,
    "share_merged": 0.96,
    "merged": 240_000,
    "budget": 1_000_000,
    "data_pass": 1,
    "leases_held": 3,
    "repeated_items": 1234,
    "tally": {"merges": 12},
    "fragments": [{}, {}, {}, {}],
    "learners": {
        name: {
            "state": state,
            "connected": state == "live",
            "step": 40,
            "tokens": 1000,
            "merged": 900,
            "in_model": 700,
            "step_s": 0.25,
            "figures": {"loss": 2.5},
            "incarnation": 3,
            "merged_in": 4 if state == "live" else 0,
        }
        for name, state in (("site-a", "live"), ("site-b", "away"))
    },
    "counts": {"bytes_in": 2_500_000, "bytes_out": 1_000_000},
}


def watch(*options: object) -> int:
    return command("watch", *options)


def shown(look: Poll) -> str:
    console = Console(width=120)
    with console.capture() as capture:
        console.print(view(look, "reef", Path("reef")))
    return capture.get()


@pytest.mark.parametrize(
    ("run", "argument"), [(".atoll/runs/reef", "reef"), ("/srv/reef",) * 2, ("s3://runs/reef",) * 2]
)
def test_advice_names_the_run_so_that_it_is_found(run: str, argument: str):
    missing = problems.SitesMissing(("b",), ("b",), can_remove=True)
    health = {**STATUS["health"], "problems": [problems.encode(missing)]}
    line = status_line(Poll(STATUS | {"health": health}), "reef", Path(run))
    assert line.endswith(f"atoll remove {argument} b")


def test_watch_shows_state_learners_and_traffic():
    text = shown(Poll(STATUS))
    for words in (
        f"run 'reef' stopped for 90 s, 24%, last merge 95 s ago\n{WAITING}",
        "1 of 2 sites live, 12 merges",
        "250 k tokens, 96% merged, 1,234/s; 2.5 MB up, 1.0 MB down; 1,234 samples repeated",
    ):
        assert words in text
    assert "not answered" not in text
    left = {**STATUS["health"], "state": "healthy", "why": "", "left_s": 200.0}
    assert shown(Poll(STATUS | {"health": left})).startswith("run 'reef' healthy, 24%, 3 min left")


def test_silent_syncer_is_shown_with_the_last_metrics():
    text = shown(Poll(STATUS, "connection refused", 42.0))
    assert "unknown\nits syncer hasn't answered for 42 s (connection refused)" in text
    assert "stopped" not in text and "site-b" in text
    assert "unknown" in shown(Poll({}, "connection refused"))
    assert json_summary(Poll({}, "x"), "reef")["answers"] is False
    assert json_summary(Poll(STATUS, "x"), "reef")["state"] == "unknown"


@pytest.mark.parametrize(("progress", "says"), [(0.74, "unknown, last at 74%:"), (0.0, "unknown:")])
def test_unknown_progress_is_not_shown_as_zero(progress: float, says: str):
    health = {**STATUS["health"], "state": "unknown", "progress": progress}
    assert headline(STATUS | {"health": health}).startswith(says)


def test_a_run_whose_learners_have_all_left_is_stopped_and_had_learners():
    why = "no site is live\nmissing site-a, site-b"
    health = {**STATUS["health"], "why": why}
    gone = {"registered": 0, "live": 0, "away": 0, "expected": 2, "learners": {}}
    text = shown(Poll(STATUS | gone | {"health": health}))
    assert why in text and "0 of 2 sites live, 12 merges" in text
    assert "merging" not in text and "joined" not in text


def test_lost_work_of_a_learner_is_not_shown_as_merged():
    site = json_summary(Poll(STATUS), "reef")["sites"]["site-a"]
    assert (site["tokens"], site["merged_tokens"]) == (1000, 700)


def test_json_always_has_the_keys_that_0_6_has_promised():
    """Users' scripts read these. A change belongs in the changelog."""
    of_run = """run state why answers silent_s syncer_epoch progress left_s merged_steps
        budget_steps trained_tokens merged_tokens tokens_per_s merges last_merge_s
        sync_interval_steps bytes_up bytes_down cost changes findings warnings missing sites"""
    of_site = """state trouble process step step_s tokens merged_tokens share figures up_mbit_s
        down_mbit_s bytes_up bytes_down"""
    known, unknown = json_summary(Poll(STATUS), "reef"), json_summary(Poll({}, "refused"), "reef")
    assert list(known) == list(unknown) == of_run.split()
    assert list(known["sites"]["site-a"]) == of_site.split()
    assert (known["merges"], unknown["merges"]) == (12, None)


def test_only_an_ended_run_is_over():
    assert not is_at_rest(STATUS) and not is_at_rest({})
    assert is_at_rest({"phase": "ended"})


def prepared(tmp_path: Path) -> tuple[Path, RunFolder]:
    """Prepare a run on this machine, with TLS."""
    port, folder = free_port(), RunFolder(tmp_path / "reef")
    run_file = tmp_path / "reef.toml"
    run_file.write_text(run_file_text("reef", port, "127.0.0.1", 2))
    folder.create_keys("reef", [Address("127.0.0.1", port)], has_tls=True)
    return run_file, folder


@pytest.mark.slow
def test_a_run_is_watched_under_tls_through_a_restart_of_its_syncer(tmp_path, capsys):
    run_file, folder = prepared(tmp_path)
    watcher = Watcher(read_invite(folder.invite))
    with served(run_file, folder.root) as ready:
        assert ready["tls"] is True
        assert watch(folder.root, "--once", "--json") == 0
        document = json.loads(capsys.readouterr().out)
        assert document["answers"] and document["state"] == "starting"
        assert "waiting for the first site" in document["why"]
        assert watcher.poll().answers
        assert watch(folder.invite, "--save", tmp_path / "page.html") == 0
        assert "waiting for the first site" in (tmp_path / "page.html").read_text()
        assert watch(folder.invite, "--save", tmp_path / "nowhere" / "page.html") == 2
        assert "can't write the dashboard" in capsys.readouterr().err
        stranger = invite_to("reef", watcher.invite.addresses, watcher.invite.ca_pem, new_secret())
        write_invite(tmp_path / "stranger.invite", stranger)
        assert watch(tmp_path / "stranger.invite", "--once") == 2
        assert "doesn't accept this invite" in capsys.readouterr().err
    assert watcher.poll().silent_s == 0.0 < watcher.poll().silent_s
    assert watch(folder.invite, "--once") == 1
    assert "no syncer is responding" in capsys.readouterr().out
    with served(run_file, folder.root):
        look = watcher.poll()
        assert look.answers and look.silent_s == 0.0


def test_folder_without_an_invite_names_the_fix(tmp_path, capsys):
    assert watch(tmp_path, "--once") == 2
    assert "pass the run.invite file or the run's folder" in capsys.readouterr().err


@pytest.mark.slow
def test_finished_run_is_shown_even_if_another_has_its_port(tmp_path, capsys):
    over, present = RunFolder(tmp_path / "over"), RunFolder(tmp_path / "present")
    port = free_port()
    for folder in (over, present):
        assert command("init", folder.root, "--address", f"127.0.0.1:{port}") == 0
    health = {**STATUS["health"], "state": "finished"}
    times = {"training": 1000.0, "ended": 1060.0}
    save_status(
        over.blobs(), completed(STATUS | {"phase": "ended", "health": health, "times": times})
    )
    with served(present.root / "present.toml", present.root):
        capsys.readouterr()
        assert command("watch", over.root, "--once") == 0
        said = capsys.readouterr().out
        assert "finished" in said and said.count("of the sites' training") == 1
        assert command("down", "--only-stop", over.root) == 0


def finished(tmp_path: Path) -> RunFolder:
    """A run that has ended after 1000 steps, and whose syncer has exited."""
    folder = RunFolder(tmp_path / "reef")
    address = f"127.0.0.1:{free_port()}"
    assert command("init", folder.root, "--address", address, "--steps", 1000) == 0
    health = {**STATUS["health"], "state": "finished"}
    times = {"training": 1000.0, "ended": 1060.0}
    save_status(
        folder.blobs(), completed(STATUS | {"phase": "ended", "health": health, "times": times})
    )
    return folder


def test_dashboard_of_a_run_in_a_store_opens_from_an_invite(tmp_path, monkeypatch):
    folder, opened = RunFolder(tmp_path / "reef"), []
    (tmp_path / "shared").mkdir()
    assert command("init", folder.root, "--at", tmp_path / "shared") == 0
    monkeypatch.setattr("atoll.cli.watch.history_of", lambda _: Past(status=STATUS))
    monkeypatch.setattr("webbrowser.open", opened.append)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert watch(folder.invite, "--open", "--once") == 1
    (dashboard,) = tmp_path.rglob("page.html")
    assert opened == [dashboard.resolve().as_uri()]


def test_ended_run_in_a_store_is_shown_from_its_invite(tmp_path):
    folder = RunFolder(tmp_path / "reef")
    assert command("init", folder.root, "--at", tmp_path / "shared") == 0
    health = {**STATUS["health"], "state": "finished"}
    save_status(folder.blobs(), completed(STATUS | {"phase": "ended", "health": health}))
    assert watch(folder.invite, "--once") == 0


def test_machine_that_is_being_set_up_is_not_taken_for_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert command("init", "reef") == 0
    folder = RunFolder(tmp_path / "reef")
    record_up(folder, {"syncer": "here"})  # `atoll up` writes this before the setup
    with monitoring(folder) as monitor:
        why = monitor.poll().status["health"]["why"]
    assert "still setting up" in why and "gone for good" not in why
