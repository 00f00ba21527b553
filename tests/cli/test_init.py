"""`atoll init`: its files work without changes, and it never overwrites any."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

import pytest

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite, read_secret
from atoll.common.protocol.passes import presented
from atoll.common.protocol.tls import client_context, server_context
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_file import parse, read_run_file, to_plain
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.template import run_file_text
from atoll.syncer.settings import RECIPES
from cli.served import atoll, command, served


def init(*options: object) -> int:
    return command("init", *options)


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


def test_init_makes_all_files_and_prints_the_next_commands(tmp_path, capsys):
    folder = tmp_path / "reef"
    assert init(folder, "--address", "syncer.example.org", "--learners", 4) == 0
    said = capsys.readouterr().out
    assert f"atoll syncer {folder}\n" in said
    assert "  atoll run --invite run.invite --name site-a -- " in said
    run = read_run_file(folder / "reef.toml")
    assert (run.name, run.protocol.M) == ("reef", 4)
    assert (run.service.host, run.service.port) == ("0.0.0.0", 7420)
    secrets = [folder / "run.invite", *(folder / "keys").iterdir()]
    assert len(secrets) == 4 and {mode(path) for path in secrets} == {0o600}
    assert list(tmp_path.iterdir()) == [folder], "nothing is left beside it"


def test_invite_trusts_the_new_certificate(tmp_path):
    assert init(tmp_path / "reef", "--address", "10.1.2.3:9000", "--json") == 0
    invite = read_invite(tmp_path / "reef/run.invite")
    assert (invite.run, invite.addresses) == ("reef", (Address("10.1.2.3", 9000),))
    assert client_context(invite.ca_pem).cert_store_stats()["x509"] == 1
    assert server_context(tmp_path / "reef/keys/server.pem", tmp_path / "reef/keys/server.key")
    secret = read_secret(tmp_path / "reef/keys/secret")
    assert presented(invite.pass_.authorization, secret) == invite.pass_


def test_json_is_one_document(tmp_path, capsys):
    assert init(tmp_path / "reef", "--address", "localhost:7", "--json") == 0
    document = json.loads(capsys.readouterr().out)
    assert document["run"] == "reef" and document["tls"] is False
    assert list(document["next"]) == ["syncer", "watch", "export"]
    assert not read_invite(tmp_path / "reef/run.invite").has_tls


def test_nothing_is_overwritten(tmp_path, capsys):
    assert init(tmp_path / "reef") == 0
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert init(tmp_path / "reef", "--learners", 5) == 2
    assert "use another folder" in capsys.readouterr().err
    assert before == {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        (["--address", "http://x"], "write host:port"),
        (["--address", "a_b c"], "isn't an IP address or a host name"),
        (["--address", "x:99999"], "port 99999 is too high: the highest is 65535"),
        (["--learners", "0"], "1 or more"),
        (["--tokens", "-1"], "'--tokens'"),
        (["--tokens", 10**20], "atoll: a budget of"),
        (["--tokens", "5", "--steps", "5"], "use only one of them"),
    ],
)
def test_failed_init_names_the_fix_and_leaves_nothing_behind(tmp_path, capsys, options, fix):
    assert init(tmp_path / "reef", *options) == 2
    assert fix in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_folder_with_an_invalid_run_name_is_refused(tmp_path, capsys):
    assert init(tmp_path / "my run") == 2
    assert "the folder's name becomes the run's name" in capsys.readouterr().err


def test_empty_folder_may_exist(tmp_path):
    (tmp_path / "reef").mkdir()
    assert init(tmp_path / "reef", "--address", "::1") == 0
    assert read_invite(tmp_path / "reef/run.invite").addresses == (Address("::1", 7420),)


@pytest.mark.parametrize("recipe", RECIPES)
def test_commented_settings_are_the_defaults(recipe):
    text = run_file_text("reef", 7420, "127.0.0.1", 2, recipe=recipe)
    spelled = re.sub(r"(?m)^# (\w+ = )", r"\1", text)
    assert spelled.count("\n# ") < text.count("\n# ")
    assert parse(tomllib.loads(spelled)) == parse(tomllib.loads(text))


def test_the_papers_recipe_has_every_setting_that_the_paper_states(tmp_path, capsys):
    assert init(tmp_path / "reef", "--learners", "8", "--recipe", "paper") == 0
    settings = read_run_file(tmp_path / "reef/reef.toml")
    protocol, merge = settings.protocol, settings.merge
    assert (protocol.P, protocol.interval_steps(0), protocol.H, protocol.tau) == (24, 24, 24, 2)
    assert (protocol.K, protocol.receipt, protocol.unmerged) == (1, "overwrite", "drop")
    assert merge.rule == "rda"
    assert "rule" not in settings.auto_keys
    assert settings.uplink == merge.downlink_codec == "bf16"
    assert parse(to_plain(settings)) == settings, "a resumed run has them too"
    assert init(tmp_path / "other", "--recipe", "papr") == 2
    assert "use default or paper" in capsys.readouterr().err


@pytest.mark.slow
def test_run_can_have_the_name_run(tmp_path):
    """The syncer writes `run.toml`, so `atoll init` must use another name for its run file."""
    assert init(tmp_path / "run") == 0
    assert not RunFolder(tmp_path / "run").resolved.exists()
    assert read_run_file(tmp_path / "run/my-run.toml").name == "run"


@pytest.mark.slow
def test_syncer_starts_and_continues_a_prepared_run(tmp_path):
    folder, port = tmp_path / "reef", free_port()
    assert init(folder, "--address", f"127.0.0.1:{port}") == 0
    invite = (folder / "run.invite").read_bytes()
    for _ in range(2):
        with served(folder / "reef.toml", folder) as ready:
            assert (ready["run"], ready["port"], ready["tls"]) == ("reef", port, False)
    assert (folder / "run.invite").read_bytes() == invite
    assert "forward" not in (tmp_path / "syncer.log").read_text()
    written = (folder / "reef.toml").read_text()
    (folder / "reef.toml").write_text(f'uplink = "bf16"\n{written}')
    refused = atoll("syncer", folder / "reef.toml")
    assert refused.returncode == 2
    assert "uplink: 'int4' in the run, 'bf16' in the file" in refused.stderr


@pytest.mark.slow
def test_syncer_says_when_it_listens_on_another_port_than_the_invite_has(tmp_path):
    folder, port = tmp_path / "reef", free_port()
    assert init(folder, "--address", "127.0.0.1:7420") == 0
    with served(folder / "reef.toml", folder, "--port", str(port)):
        assert f"forward 127.0.0.1:7420 to port {port}" in (tmp_path / "syncer.log").read_text()
