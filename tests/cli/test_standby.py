"""The standby's address in `atoll init`, and the errors of `atoll syncer`."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest
from cryptography import x509

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_file import read_run_file
from atoll.launcher.config.run_folder import RunFolder
from cli.served import command, served


def names_in(certificate: Path) -> set[str]:
    found = x509.load_pem_x509_certificate(certificate.read_bytes())
    names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = {str(each) for each in names.get_values_for_type(x509.IPAddress)}
    return addresses | set(names.get_values_for_type(x509.DNSName))


def test_init_with_a_standby_puts_it_into_run_file_invite_and_certificate(tmp_path, capsys):
    folder = RunFolder(tmp_path / "reef")
    places = ["--address", "10.1.2.3", "--standby", "spare.example.org:9000"]
    assert command("init", folder.root, *places, "--json") == 0
    standby = json.loads(capsys.readouterr().out)["next"]["standby"]
    assert standby.endswith(f"atoll syncer {folder.root} --standby")
    expected = (Address("10.1.2.3", 7420), Address("spare.example.org", 9000))
    assert read_invite(folder.invite).addresses == expected
    assert names_in(folder.certificate) == {"10.1.2.3", "spare.example.org"}
    run = read_run_file(folder.root / "reef.toml")
    assert run.service.standby == "spare.example.org:9000"


def test_init_prints_how_to_start_the_standby(tmp_path, capsys):
    assert command("init", tmp_path / "reef", "--standby", "127.0.0.1:7421") == 0
    said = capsys.readouterr().out
    assert "the standby on the machine at 127.0.0.1:7421" in said
    assert not read_invite(tmp_path / "reef/run.invite").has_tls


def test_invalid_address_is_refused_with_its_option(tmp_path, capsys):
    assert command("init", tmp_path / "reef", "--standby", "http://x") == 2
    assert "--standby: " in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_standby_before_the_first_syncer_says_what_to_start_first(tmp_path, capsys):
    assert command("init", tmp_path / "reef", "--standby", "127.0.0.1:7421") == 0
    place = ["syncer", tmp_path / "reef/reef.toml"]
    capsys.readouterr()
    assert command(*place, "--standby") == 2
    assert "start its syncer first, without --standby" in capsys.readouterr().err


@pytest.fixture
def begun(tmp_path: Path) -> list[object]:
    """Start a run without a standby's address. Returns the command for its syncer."""
    assert command("init", tmp_path / "reef") == 0
    folder = RunFolder(tmp_path / "reef")
    folder.save_settings(read_run_file(tmp_path / "reef/reef.toml"))
    return ["syncer", tmp_path / "reef/reef.toml"]


def test_standby_without_an_address_for_learners_is_refused(begun, capsys):
    capsys.readouterr()
    assert command(*begun, "--standby") == 2
    assert "prepare the run with `atoll init --standby" in capsys.readouterr().err


def test_a_standby_at_a_taken_port_is_refused_before_it_waits(begun, capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        capsys.readouterr()
        assert command(*begun, "--standby", "--port", taken.getsockname()[1]) == 2
    assert "A standby needs its own address" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "line", "fix"),
    [
        (["--host", "0.0.0.0"], "", "without TLS"),
        ([], 'standby = "127.0.0.1:7421"', "atoll init OTHER_FOLDER --standby 127.0.0.1:7421"),
    ],
)
def test_run_does_not_start_if_its_invite_does_not_fit(tmp_path, capsys, options, line, fix):
    folder = RunFolder(tmp_path / "reef")
    file = folder.root / "reef.toml"
    assert command("init", folder.root, "--address", f"127.0.0.1:{free_port()}") == 0
    file.write_text(file.read_text().replace('# standby = ""', line))
    assert command("syncer", file, *options) == 2
    assert fix in capsys.readouterr().err
    assert not folder.resolved.exists()


def test_syncer_needs_the_folder_that_init_made(tmp_path, capsys):
    file, misspelt = tmp_path / "reef/reef.toml", tmp_path / "refe"
    assert command("init", tmp_path / "reef") == 0
    assert command("syncer", file, "--dir", misspelt) == 2
    said = " ".join(capsys.readouterr().err.split())
    assert f"the run is in {file.parent}, not {misspelt}: remove --dir" in said
    file.rename(tmp_path / "reef.toml")
    assert command("syncer", tmp_path / "reef.toml") == 2
    assert "prepare one with `atoll init FOLDER`" in capsys.readouterr().err
    assert not misspelt.exists()


@pytest.mark.slow
def test_run_whose_port_is_taken_can_start_at_another(tmp_path, capsys):
    folder = RunFolder(tmp_path / "reef")
    file = folder.root / "reef.toml"
    place = ["syncer", file]
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert command("init", folder.root, "--address", f"127.0.0.1:{port}") == 0
        assert command(*place) == 2
        assert f"port {port}: Address already in use. If this" in capsys.readouterr().err
        file.write_text(file.read_text().replace(f"port = {port}", f"port = {free_port()}"))
        other = read_run_file(file).service.port
        with served(file, folder.root) as ready:
            assert ready["port"] == other == read_invite(folder.invite).addresses[0].port
    file.write_text(file.read_text().replace(f"port = {other}", "port = 1"))
    with served(file, folder.root) as ready:
        assert ready["port"] == other
    log = (tmp_path / "syncer.log").read_text()
    assert f"service.port keeps its original value, {other}, instead of 1" in log


@pytest.mark.slow
def test_second_syncer_at_another_port_leaves_the_run_to_the_first(tmp_path, capsys):
    folder = tmp_path / "reef"
    assert command("init", folder, "--address", f"127.0.0.1:{free_port()}") == 0
    with served(folder / "reef.toml", folder):
        assert command("syncer", folder, "--port", free_port()) == 2
        assert "already has a syncer" in capsys.readouterr().err
        assert command("watch", folder, "--once") == 0
