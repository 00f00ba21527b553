"""`atoll invite` and `atoll remove --revoke`, with and without a running syncer."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from atoll.common.protocol.invite import read_invite, write_invite
from atoll.common.protocol.private import write_private
from atoll.common.watcher import history_of
from atoll.launcher.config.lookup import watcher_at
from atoll.launcher.config.ports import free_port
from cli.served import command
from syncer.client import SECRET, begun, operators_invite, serving, settings_of, until


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def run(tmp_path: Path, port: int) -> Path:
    """The folder of a run without a syncer."""
    (tmp_path / "keys").mkdir()
    write_private(tmp_path / "keys" / "secret", SECRET.reveal().encode())
    write_invite(tmp_path / "run.invite", operators_invite(port))
    return tmp_path


def test_revoked_invite_can_be_replaced(
    run: Path, port: int, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving(run / "state", settings_of(port=port), new=True):
        begun(port).leave()
        assert command("invite", run, "gpu-*") == 0
        assert "Up to 8 sites can use it at once" in capsys.readouterr().err
        old = read_invite(run / "gpu-any.invite").pass_
        assert old.learners == 8
        assert command("invite", run, "gpu-*", "--learners", 3) == 2
        assert f"`atoll remove {run} 'gpu-*' --revoke`" in " ".join(capsys.readouterr().err.split())
        assert command("remove", "--revoke", run, "gpu-*", "run") == 0
        assert (run / "run.invite").exists(), "the run needs it"
        assert command("invite", run, "gpu-*", "--learners", 3) == 0
        assert read_invite(run / "gpu-any.invite").pass_.learners == 3


def test_invite_says_who_is_a_guest(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name, options in (("lender", ()), ("partner", ("--role", "trusted"))):
        assert command("invite", run, name, *options) == 0
        is_guest = read_invite(run / f"{name}.invite").pass_.is_guest
        assert is_guest == ("will be a guest" in capsys.readouterr().err) == (not options)
    assert command("invite", run, "*") == 2, "it would be trusted"


def test_next_syncer_knows_what_was_revoked_without_one(
    run: Path, port: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command("remove", "--revoke", run, "site-a") == 1, "nobody has begun the run"
    assert "restart the syncer" in capsys.readouterr().err
    with serving(run / "state", settings_of(port=port), new=True):
        begun(port).leave()
    assert command("invite", run, "site-a") == 0
    old = read_invite(run / "site-a.invite").pass_
    assert command("remove", "--revoke", run, "site-a") == 0
    with serving(run / "state", settings_of(port=port)) as service:
        revoked = service.driver.context.revocations
        assert old.issued_ms <= revoked["site-a"]


def test_a_misspelt_name_is_an_error_that_names_the_known_ones(
    run: Path, port: int, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving(run / "state", settings_of(port=port), new=True):
        learner = begun(port, "site-a")
        assert command("invite", run, "site-b") == 0
        until(lambda: "site-a" in history_of(watcher_at(run)).carried, "that it is known")
        for misspelt in ("stie-b", "site-B"):
            capsys.readouterr()
            assert command("remove", "--revoke", run, misspelt) == 2
            said = " ".join(capsys.readouterr().err.split())
            assert "Known names: site-a, site-b" in said
        assert command("remove", "--revoke", run, "site-b") == 0, (
            "it was invited, but has never joined"
        )
        assert "run.invite" not in capsys.readouterr().out
        assert command("remove", "--revoke", run, "site-a") == 0
        assert f"`atoll remove {run} '*' --revoke`" in capsys.readouterr().out, (
            "it may have run.invite"
        )
        learner.close()


def test_invite_only_has_the_limits_that_were_asked_for(run: Path) -> None:
    assert command("invite", run, "a") == 0
    assert command("invite", run, "b", "--days", 30, "--step-tokens", 32768) == 0
    a, b = (read_invite(run / f"{name}.invite").pass_ for name in "ab")
    assert (a.ends, a.tokens, b.tokens) == (0, 0, 32768)
    assert b.ends == pytest.approx(time.time() + 30 * 24 * 3600, abs=600)
