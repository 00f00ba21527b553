"""What `atoll up` writes into a run's folder before it starts anything."""

from __future__ import annotations

from pathlib import Path

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.places import Places
from atoll.launcher.request import LaunchRequest


def test_new_run_with_an_open_port_gets_an_invite_with_a_certificate(tmp_path: Path) -> None:
    syncer = {"on": "ssh://box", "address": "box.example.org:7000"}
    site = {"name": "box", "on": "ssh://box", "command": "a"}
    file = sites_in({"run": {"run": "reef"}, "syncer": syncer, "site": [site]})
    folder = RunFolder(tmp_path, Allowlist.of_file(file))
    request = LaunchRequest(file, folder)
    settings, parts = request.settings_and_parts(Places("reef", folder), "ssh://box")
    request.write_folder(settings, parts[0], has_remote_parts=True)
    invite = read_invite(folder.invite)
    assert invite.addresses == (Address("box.example.org", 7000),)
    assert invite.ca_pem == folder.certificate.read_text()
