"""A second laptop learns about a run from the copies on its machines, and those may lie.

`tests/hostile` generates lies. These tests pin down what the user sees for the known ones.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from itertools import count
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.protocol.passes import new_secret, public_key, sign
from atoll.core.settings import SettingsError
from atoll.launcher.catch_up import catch_up
from atoll.launcher.config.allowlist import UntypedStoreError
from atoll.launcher.config.launch_record import LeftOff, PartAt, Rescue
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.run_copy import RunCopy, next_copy
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.earlier_model import NOTE_FILE, EarlierRun
from atoll.launcher.engines import engine_at
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.ssh import Ssh
from launcher.records import record_up, typed
from launcher.strangers import files_in

A, B, C = "ssh://a", "ssh://b", "ssh://c"
FILE = sites_in({"launch": {"command": "train"}, "site": [{"name": "a", "on": A}]}, "reef")


class Laptops:
    """The first laptop has started a run at A and B. `copies` is what the machines have."""

    def __init__(self) -> None:
        self.first, self.second = RunFolder(Path("first")), RunFolder(Path("second"))
        self.copies: dict[str, dict[str, RunCopy]] = {}
        self.asked: set[str] = set()
        self.said: list[str] = []
        self.start(syncer_place=A)

    def start(self, syncer_place: str, host: str = "127.0.0.1", store: str = "") -> None:
        self.first.create_keys("reef", [] if store else [Address(host, 1)], not store, store)
        self.first.save_settings(FILE.syncer_settings())
        record_up(self.first, {"syncer": syncer_place, "b": B}, store)
        copy = next_copy(self.first, syncer_place)
        self.copies[B] = {"b": replace(copy, records=None)}
        self.copies.setdefault(syncer_place, {})["syncer"] = copy

    def rescue(self, syncer_place: str, host: str = "127.0.0.1", store: str = "") -> None:
        self.first.reset_for_new_id()
        self.start(syncer_place, host, store)

    def edit(self, place: str, **records: object) -> None:
        """The syncer's machine changes its records, and signs them as the newest."""
        copy = self.copies[place]["syncer"]
        copy = replace(copy, revision=99, records=replace(copy.records, **records))
        self.copies[place]["syncer"] = copy.signed(self.first.own_secret())

    def catch_up(self, *places: str, store: str = "") -> None:
        catch_up("reef", typed(self.second.root, *places, store=store), places, self.said.append)


@pytest.fixture
def laptops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Laptops:
    monkeypatch.chdir(tmp_path)
    made = Laptops()

    def read(engine: Ssh) -> dict[str, bytes]:
        made.asked.add(engine.on)
        copies = made.copies.get(engine.on, {})
        return {name: msgspec.json.encode(copy) for name, copy in copies.items()}

    monkeypatch.setattr(Ssh, "read_run_copies", read)
    return made


def test_second_laptop_only_contacts_the_places_that_the_user_names(laptops: Laptops) -> None:
    laptops.catch_up(A)
    laptops.catch_up()
    assert laptops.second.run_id == laptops.first.run_id and laptops.asked == {A}
    with pytest.raises(EngineError, match="--site ssh://b"):
        engine_at(B, "reef", laptops.second)
    laptops.catch_up(B)
    assert not laptops.second.untyped_places


@pytest.mark.parametrize("places", [(A, C), (C, A)])
def test_newer_generation_wins_although_the_old_one_has_more_revisions(
    laptops: Laptops, places: tuple[str, ...]
) -> None:
    laptops.edit(A)
    laptops.rescue(syncer_place=C)
    with pytest.raises(SettingsError, match="--site ssh://c"):
        laptops.catch_up(A, B)
    laptops.catch_up(*places)
    assert laptops.second.run_ids == laptops.first.run_ids
    assert any(line.startswith(A) for line in laptops.said)


@pytest.mark.parametrize(
    "records",
    [
        {"parts": (PartAt("syncer", A), PartAt("../../website", "here"))},
        {"parts": (PartAt("syncer", "ssh -J gate a"),)},
        {"site_passes": {"../evil": ""}},
        {"revoked": ("/tmp/evil",)},
        {"secret": new_secret().reveal()},
        {"settings": "["},
        {"certificate_key": "\n" * 2**20},
    ],
)
def test_copy_with_one_bad_field_writes_nothing(
    laptops: Laptops, records: dict[str, object]
) -> None:
    laptops.edit(A, **records)
    before = files_in(Path())
    laptops.catch_up(A)
    assert files_in(Path()) == before and f"forged records on {A}" in laptops.said[0]


@pytest.mark.parametrize("has_seen_run", [True, False])
def test_site_cannot_claim_a_rescue(laptops: Laptops, has_seen_run: bool) -> None:
    if has_seen_run:
        laptops.catch_up(A, B)
    real, forger = laptops.copies[B]["b"], new_secret()
    claim = Rescue(real.key, sign(forger, public_key(forger)))
    laptops.copies[B]["b"] = RunCopy((claim,), public_key(forger), 1, B).signed(forger)
    laptops.catch_up(A, B)
    assert laptops.second.run_ids == laptops.first.run_ids
    assert any(f"forged records on {B}" in line for line in laptops.said)


def test_new_laptop_stops_if_two_machines_have_different_runs(laptops: Laptops) -> None:
    laptops.first = RunFolder(Path("forger"))
    laptops.start(syncer_place=B)
    with pytest.raises(SettingsError, match=r"ssh://a .* ssh://b .* Nothing proves either right"):
        laptops.catch_up(A, B)
    assert not laptops.second.root.exists()
    laptops.catch_up(A)  # as the message advises
    assert laptops.second.run_id == RunFolder(Path("first")).run_id


def test_run_that_a_site_has_made_up_is_doubted_once_the_real_one_answers(laptops: Laptops) -> None:
    real, laptops.first = laptops.copies.pop(A), RunFolder(Path("forger"))
    laptops.start(syncer_place=B)
    laptops.catch_up(A, B)
    laptops.copies[A] = real
    with pytest.raises(SettingsError, match="Nothing proves either right: move second away"):
        laptops.catch_up(A, B)


def test_copy_cannot_call_a_part_of_the_run_dropped(laptops: Laptops) -> None:
    laptops.edit(A, left_off=(LeftOff("b", B),))
    laptops.catch_up(A, B)
    assert laptops.second.run_id and not laptops.second.record.left_off


def test_address_from_a_copy_is_replaced_by_the_tunnel(laptops: Laptops) -> None:
    laptops.rescue(A, host="other")
    laptops.catch_up(A)
    assert invite_at(laptops.second.root).addresses == (Address("127.0.0.1", 1),)


def test_store_from_a_copy_has_to_be_typed(laptops: Laptops, tmp_path: Path) -> None:
    laptops.rescue(A, store=(store := str(tmp_path / "shared/reef")))
    with pytest.raises(UntypedStoreError, match=f"--at {tmp_path}/shared"):
        laptops.catch_up(A)
    assert not laptops.second.root.exists()
    laptops.catch_up(A, store=store)
    assert laptops.second.store == store


def test_crash_at_any_write_trusts_nothing_more_and_is_repaired(
    laptops: Laptops, monkeypatch: pytest.MonkeyPatch
) -> None:
    laptops.catch_up(A, B)
    laptops.rescue(A, host="other")
    laptops.edit(A, parts=(PartAt("syncer", A), PartAt("x", "ssh://other")))
    allowlist = laptops.second.allowlist

    def crashing(num_writes: int, write: Callable[..., None]) -> Callable[..., None]:
        def write_or_crash(*arguments: object) -> None:
            if next(writes) == num_writes:
                raise KeyboardInterrupt
            write(*arguments)

        writes = count()
        return write_or_crash

    for num_writes in count():
        with monkeypatch.context() as patch:
            patch.setattr(os, "replace", crashing(num_writes, os.replace))
            try:
                laptops.catch_up()
                break
            except KeyboardInterrupt:
                assert laptops.second.allowlist == allowlist
    assert num_writes > 3 and laptops.asked == {A, B}
    assert laptops.second.own_secret().reveal() == laptops.first.own_secret().reveal()
    assert laptops.second.untyped_places == ["ssh://other"]


def test_machine_that_is_left_over_does_not_bring_back_a_run_that_is_down(laptops: Laptops) -> None:
    Path("reef-model").mkdir()
    note = EarlierRun("reef", 0.0, 1.0, False, {}, ModelFiles(), tuple(laptops.first.run_ids))
    Path("reef-model", NOTE_FILE).write_bytes(msgspec.json.encode(note))
    laptops.catch_up(A)
    assert not laptops.second.run_id
