"""`atoll export`, from a run's folder and from its syncer."""

from __future__ import annotations

import json
import shutil
import sys
import tomllib
import weakref
from collections import UserDict
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_to, write_invite
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.protocol.passes import new_secret
from atoll.core.settings import SettingsError
from atoll.demo.file import parse_demo
from atoll.demo.trainer.data import load_sources
from atoll.demo.trainer.model import Decoder, build_model, to_hf_config
from atoll.demo.trainer.step import evaluate
from atoll.launcher.model.export import Exported, write_model
from atoll.launcher.model.parameters import Parameters
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of
from cli.served import atoll, command, served
from full_disk import no_room
from syncer import client

RUN = """
uplink = "int8"
[run]
run = "small"
budget_tokens = 20_000
[protocol]
P = 4
H = 4
[merge]
downlink_codec = "int8"
[service]
keep_snapshots = 4
[train]
batch_size = 4
num_evaluation_batches = 2
[train.data]
max_megabytes = 0.5
[local]
learners = 1
"""
TRAIN = parse_demo(tomllib.loads(RUN)).train


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    """The folder of a finished run, and its report."""
    home = tmp_path_factory.mktemp("trained")
    (home / "small.toml").write_text(RUN)
    done = atoll("demo", home / "small.toml", "--dir", home / "run", "--json")
    assert done.returncode == 0, done.stderr
    return home / "run", json.loads(done.stdout.splitlines()[-1])


def export(*options: object) -> int:
    return command("export", *options)


def loss_of(tensors: dict[str, torch.Tensor]) -> float:
    model = Decoder(TRAIN.model)
    model.load_state_dict(tensors, strict=False)
    train = TRAIN
    sources = load_sources(train.data, train.model.context)
    return evaluate(model, sources.held_out, train.num_evaluation_batches, train.batch_size)


@pytest.mark.slow
def test_export_works_without_a_syncer(trained, tmp_path, capsys):
    run_dir, report = trained
    out = tmp_path / "model"
    assert export(run_dir, "--out", out, "--json") == 0
    document = json.loads(capsys.readouterr().out)
    assert (
        document["source"] == "store" and document["loader"] == "LlamaForCausalLM.from_pretrained"
    )
    assert min(document["versions"]) >= 1
    assert len({each.stat().st_mode for each in out.iterdir()}) == 1, "others can read the weights"
    tensors, expected = load_file(out / "model.safetensors"), dict(_named())
    assert {name: each.shape for name, each in tensors.items()} == expected
    assert loss_of(tensors) == pytest.approx(report["loss_last"], abs=1e-4)
    assert json.loads((out / "config.json").read_text()) == to_hf_config(TRAIN.model)
    assert list(tmp_path.iterdir()) == [out], "nothing is left beside it"


def _named() -> list[tuple[str, torch.Size]]:
    model = build_model(TRAIN.model, 0)
    return [(name, each.shape) for name, each in model.named_parameters()]


@pytest.mark.slow
def test_export_from_a_syncer_only_needs_an_invite(trained, tmp_path, capsys):
    run_dir, _ = trained
    assert export(run_dir, "--out", tmp_path / "store") == 0
    with served(run_dir / "run.toml", run_dir):
        invite = run_dir / "run.invite"
        assert command("watch", invite) == 0, "who watches a run that has ended is done"
        assert "finished: " in capsys.readouterr().out
        assert export(invite, "--out", tmp_path / "served", "--json") == 0
        assert json.loads(capsys.readouterr().out)["source"] == "syncer"
        assert export(run_dir, "--out", tmp_path / "read", "--json") == 0
        source = json.loads(capsys.readouterr().out)["source"]
        assert source == "store", "the syncer of a run that has ended may exit at any moment"
    assert _files(tmp_path / "served") == _files(tmp_path / "store")


@pytest.mark.slow
def test_export_works_where_permissions_cannot_be_changed(trained, tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(Path, "chmod", refuse)
    assert export(trained[0], "--out", tmp_path / "model") == 0


def test_export_creates_only_one_folder(tmp_path, capsys):
    assert export(tmp_path, "--out", tmp_path / "no/such/model") == 2
    assert f"{tmp_path}/no/such doesn't exist" in " ".join(capsys.readouterr().err.split())
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_snapshot_is_listed_and_exported(trained, tmp_path, capsys):
    run_dir, report = trained
    assert export(run_dir, "--list", "--json") == 0
    kept = json.loads(capsys.readouterr().out)["snapshots"]
    tokens = [each["tokens"] for each in kept]
    assert len(kept) >= 3 and tokens == sorted(tokens)
    assert any("the first after" in each["why"] for each in kept)
    assert export(run_dir, "--list") == 0
    assert str(kept[0]["number"]) in capsys.readouterr().out
    early, last = (_snapshot(run_dir, kept[at]["number"], tmp_path / str(at)) for at in (0, -1))
    documents = [json.loads(line) for line in capsys.readouterr().out.splitlines()[-2:]]
    assert [each["source"] for each in documents] == ["snapshot", "snapshot"]
    assert sum(documents[0]["versions"]) < sum(documents[1]["versions"])
    assert last == pytest.approx(report["loss_last"], abs=1e-4)
    assert early != last, "they are of different moments"


def _snapshot(run_dir: Path, number: int, out: Path) -> float:
    assert export(run_dir, "--snapshot", number, "--out", out, "--json") == 0
    return loss_of(load_file(out / "model.safetensors"))


@pytest.mark.slow
def test_snapshot_can_be_exported_although_the_log_is_damaged(trained, tmp_path):
    run_dir = shutil.copytree(trained[0], tmp_path / "run")
    max(run_dir.glob("state/*/log/*")).write_bytes(b"damaged")
    number = int(max(run_dir.glob("state/*/snap/*")).name)
    assert export(run_dir, "--out", tmp_path / "newest") == 2
    assert export(run_dir, "--snapshot", number, "--out", tmp_path / "model") == 0


@pytest.mark.slow
def test_missing_snapshot_points_to_the_list(trained, tmp_path, capsys):
    assert export(trained[0], "--snapshot", 99999, "--out", tmp_path / "x") == 2
    assert "--list" in capsys.readouterr().err
    assert export(trained[0]) == 2
    assert "--out is missing" in capsys.readouterr().err


def _files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.slow
def test_export_overwrites_nothing(trained, tmp_path, capsys):
    (tmp_path / "kept").write_text("mine")
    assert export(trained[0], "--out", tmp_path) == 2
    assert "use another folder with --out" in capsys.readouterr().err
    assert _files(tmp_path) == {"kept": b"mine"}


@pytest.mark.slow
def test_failed_export_leaves_nothing_behind(trained, tmp_path, monkeypatch):
    def fails(*_: object) -> None:
        raise OSError("no room")

    monkeypatch.setattr("atoll.launcher.model.weight_files.save_file", fails)
    with pytest.raises(OSError, match="no room"):
        export(trained[0], "--out", tmp_path / "model")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_an_invite_to_a_syncer_that_is_gone_names_the_fix(trained, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("atoll.launcher.model.sources.PATIENCE_S", 0.2)
    assert export(trained[0] / "run.invite", "--out", tmp_path / "model") == 2
    assert "start its syncer, or use the run's own folder" in capsys.readouterr().err


def test_own_model_keeps_its_tensor_names(tmp_path):
    own = {f"body.{number}.weight": torch.randn(6, 3) for number in range(8)}
    layout = Layout.from_tensors(own, 8)
    parameters = Parameters("mine", layout, own, (3,) * 8, "syncer", ModelFiles())
    assert write_model(tmp_path / "model", parameters) == Exported("")
    assert sorted(_files(tmp_path / "model")) == ["README.md", "atoll.json", "model.safetensors"]
    loaded = load_file(tmp_path / "model/model.safetensors")
    assert all(torch.equal(loaded[name], tensor) for name, tensor in own.items())


ADAPTER = {
    "adapter_config.json": '{"base_model_name_or_path": "some/model"}',
    "config.json": '{"architectures": ["Some"]}',
}


def test_library_model_is_exported_with_its_files_and_tensor_names(tmp_path):
    own = {"body.a.default.weight": torch.randn(6, 3)}
    layout = Layout.from_tensors(own, 1)
    names = {"body.a.default.weight": "body.a.weight"}
    for texts, loader, weights in (
        ({"config.json": '{"architectures": ["Some"]}'}, "Some", "model.safetensors"),
        ({"config.json": "?", "tokenizer_config.json": "{}"}, "AutoModel", "model.safetensors"),
        (ADAPTER, "PeftModel", "adapter_model.safetensors"),
    ):
        out, files = tmp_path / loader, ModelFiles(texts, names, base="some/model")
        parameters = Parameters("mine", layout, own, (3,), "syncer", files)
        assert write_model(out, parameters).loader == f"{loader}.from_pretrained"
        assert loader in (out / "README.md").read_text()
        config = "base_config.json" if texts is ADAPTER else "config.json"
        assert (out / config).read_text() == texts["config.json"]
        if loader == "AutoModel":
            assert "AutoTokenizer" in (out / "README.md").read_text()
        if loader == "Some":
            assert "The tokenizer isn't here" in (out / "README.md").read_text()
        if texts is ADAPTER:
            assert 'Some.from_pretrained("some/model", config' in (out / "README.md").read_text()
        assert list(load_file(out / weights)) == ["body.a.weight"]


def test_own_model_with_frozen_tensors_is_partial_until_its_base_is_given(tmp_path):
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 2))
    save_file({"other.name": model.get_parameter("0.weight")}, tmp_path / "base.safetensors")
    model.bfloat16()[0].weight.requires_grad_(False)
    layout = Layout.from_module(model, 1)
    found = Parameters("reef", layout, tensors_of(model), (1,), "store", ModelFiles())
    assert write_model(tmp_path / "part", found).is_partial
    assert [each.name for each in tmp_path.glob("part/*.safe*")] == ["trained_only.safetensors"]
    write_model(tmp_path / "whole", found, str(tmp_path / "base.safetensors"))
    loaded = load_file(tmp_path / "whole/model.safetensors")
    torch.testing.assert_close(loaded, dict(model.state_dict()), rtol=0, atol=0)
    save_file({"0.weight": model.get_parameter("0.weight") * 1.01}, tmp_path / "base.safetensors")
    with pytest.raises(SettingsError, match=r"has other values for them, such as 0\.weight"):
        write_model(tmp_path / "wrong", found, str(tmp_path))
    (tmp_path / "pickled").mkdir()
    torch.save(model.state_dict(), tmp_path / "pickled/pytorch_model.bin")
    with pytest.raises(SettingsError, match="has no safetensors files"):
        write_model(tmp_path / "wrong", found, str(tmp_path / "pickled"))
    assert not (tmp_path / "wrong").exists()


def test_large_model_is_written_in_shards_without_being_held_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr("atoll.launcher.model.export.SHARD_BYTES", 3 * 400)
    alive: list[weakref.ref[torch.Tensor]] = []

    class OnDemand(UserDict):
        def __getitem__(self, name):
            assert sum(each() is not None for each in alive) <= 3
            tensor = self.data[name].clone()
            alive.append(weakref.ref(tensor))
            return tensor

    own = {f"body.{number}.weight": torch.randn(10, 10) for number in range(10)}
    layout = Layout.from_tensors(own, 2)
    found = Parameters("reef", layout, OnDemand(own), (1, 1), "store", ModelFiles())
    write_model(tmp_path / "model", found)
    index = json.loads((tmp_path / "model/model.safetensors.index.json").read_text())["weight_map"]
    assert len(alive) == 10 and index["body.9.weight"] == "model-00004-of-00004.safetensors"
    for name, tensor in own.items():
        assert torch.equal(load_file(tmp_path / "model" / index[name])[name], tensor)


@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore")  # those of the packages that are looked at here
def test_transformers_loads_the_export_and_gets_equal_logits(trained, tmp_path):
    transformers = pytest.importorskip("transformers")
    run_dir, _ = trained
    out = tmp_path / "model"
    assert export(run_dir, "--out", out) == 0
    ids = torch.tensor([list(b"def double(x):\n")])
    theirs = transformers.AutoModelForCausalLM.from_pretrained(out)
    ours = Decoder(TRAIN.model)
    ours.load_state_dict(load_file(out / "model.safetensors"), strict=False)
    with torch.no_grad():
        assert torch.allclose(theirs(ids).logits, ours(ids, targets=ids)[0], atol=1e-4)
    made = theirs.generate(ids, max_new_tokens=8, do_sample=False)
    assert made.shape[1] == ids.shape[1] + 8
    assert "transformers" in sys.modules


def test_export_before_the_first_join_fails_at_once(tmp_path, capsys):
    with client.serving(tmp_path / "state", client.settings_of(), new=True) as service:
        address = Address("127.0.0.1", service.address.port)
        for secret, why in (
            (client.SECRET, "has no model yet"),
            (new_secret(), "for another run"),
        ):
            invite = tmp_path / f"{why[:3]}.invite"
            write_invite(invite, invite_to(client.RUN, (address,), "", secret))
            assert export(invite, "--out", tmp_path / "model") == 2
            assert why in capsys.readouterr().err


def test_export_to_a_full_disk_says_so_and_leaves_nothing(tmp_path: Path) -> None:
    model = torch.nn.Linear(4, 4)
    found = Parameters(
        "reef", Layout.from_module(model, 1), tensors_of(model), (1,), "store", ModelFiles()
    )
    with pytest.raises(SettingsError, match="use another --out"), no_room():
        write_model(tmp_path / "model", found)
    assert not any(tmp_path.iterdir())


def test_instructions_of_an_export_fail_if_they_would_load_nothing(tmp_path):
    trained = torch.nn.Sequential(torch.nn.Linear(4, 4))
    layout = Layout.from_module(trained, 1)
    found = Parameters("reef", layout, tensors_of(trained), (1,), "store", ModelFiles())
    write_model(tmp_path / "model", found)
    code = (tmp_path / "model/README.md").read_text().split("```")[1].removeprefix("python")

    def load(model: torch.nn.Module, folder: Path) -> None:
        exec(code.replace("path/of/this/folder", str(folder)), {"model": model})

    load(same := torch.nn.Sequential(torch.nn.Linear(4, 4)), tmp_path / "model")
    assert torch.equal(same.get_parameter("0.weight"), trained.get_parameter("0.weight"))
    with pytest.raises(AssertionError, match=r"has no tensor 0\."):
        load(torch.nn.Sequential(same), tmp_path / "model")
    with pytest.raises(AssertionError, match="no weights"):
        load(same, tmp_path)
