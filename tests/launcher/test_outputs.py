"""Which of a site's files come home, and what becomes of the others. The sites' folders are real,
and so is the shell that reads them: that of a Slurm login node which is this machine.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path, PurePosixPath
from types import SimpleNamespace

import pytest

from atoll.launcher import outputs
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.engines import Engine, engine_at
from atoll.launcher.engines.answers import PartFile
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import COPY_NOTES, Part
from atoll.launcher.outputs import OutputFolder, nodes_of, remove_part
from atoll.launcher.working_folder import pack_working_folder
from launcher.records import typed

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="sites have GNU's tools")
LARGE = "x" * 1000
SETUP = "mkdir -p data; echo rows >data/downloaded"


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    for name in ("laptop", "box"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "laptop")
    monkeypatch.setenv("HOME", str(tmp_path / "box"))
    monkeypatch.setattr(outputs, "LARGE_BYTES", len(LARGE))
    Path("train.py").write_text("train()")
    return engine_at("slurm:///gpu", "reef", typed("unused", "slurm:///gpu"))


def prepare(engine: Engine, name: str, setup: str = SETUP, folder: str = "") -> None:
    part = Part("reef", SiteTable(name, setup=setup, folder=folder), atoll=("true",))
    engine.prepare(part, pack_working_folder(Path.cwd()).packed)


def train(engine: Engine, name: str, files: dict[str, str], folder: str = "") -> None:
    """Prepare a site, and write its files one after the other, as its command would."""
    prepare(engine, name, folder=folder)
    part = Path.home() / ".atoll/reef" / name
    for number, (path, text) in enumerate({"../log": f"{name} said", **files}.items()):
        (part / "work" / path).parent.mkdir(parents=True, exist_ok=True)
        (part / "work" / path).write_text(text)
        os.utime(part / "work" / path, (number, number))


def down(engine: Engine, *names: str) -> list[str]:
    nodes = {name: nodes_of(engine, name) for name in names}
    OutputFolder("reef", "id", print).fetch(list(nodes.values()))
    return [sentence for name in names for sentence in remove_part(engine, name, nodes[name])]


def texts_in(folder: Path) -> dict[str, str]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != "atoll.json")
    return {str(path.relative_to(folder)): path.read_text() for path in files}


def checkpoints(best: str | None) -> dict[str, str]:
    files = {"out/runs/events.out.tfevents.1": "curve"}
    for folder in ("out/checkpoint-10", "out/checkpoint-20", "out/checkpoint-30"):
        files[f"{folder}/model.safetensors"] = LARGE + folder
        files[f"{folder}/optimizer.pt"] = "moments"
        files[f"{folder}/trainer_state.json"] = json.dumps({"best_model_checkpoint": best})
    return files


@pytest.mark.parametrize(("best", "wanted"), [("./out/checkpoint-20", 20), (None, 30)])
def test_one_large_checkpoint_comes_home_and_no_file_is_lost(
    engine: Engine, best: str | None, wanted: int
) -> None:
    written = {"a": checkpoints(best), "b": checkpoints(best) | {"out/model.safetensors": LARGE}}
    for name, files in written.items():
        train(engine, name, files)
    said = down(engine, "a", "b")

    home = texts_in(Path("reef-output"))
    large = {path for path, text in home.items() if text.startswith(LARGE)}
    assert large == {"b/out/model.safetensors", f"b/out/checkpoint-{wanted}/model.safetensors"}
    assert not [path for path in home if "optimizer" in path]
    for name, files in written.items():
        (left,) = Path.home().glob(f"reef-{name}-*")
        assert str(left) in " ".join(said) and home[f"{name}.log"] == f"{name} said"
        assert texts_in(Path("reef-output", name)) | texts_in(left / "work") == files
        of_checkpoints = {path: text for path, text in files.items() if "checkpoint-" in path}
        assert of_checkpoints.items() <= texts_in(left / "work").items(), "they can't resume"
    assert not (Path.home() / ".atoll").exists() and "only need these to resume" in said[0]


def test_runs_best_checkpoint_comes_home_from_any_site(engine: Engine) -> None:
    for name in "ab":
        train(engine, name, checkpoints(None))
    nodes = [nodes_of(engine, name) for name in "ab"]
    OutputFolder("reef", "id", print).fetch(nodes, outputs.output_path_of("b", "out/checkpoint-10"))
    assert Path("reef-output/b/out/checkpoint-10/model.safetensors").exists()


@pytest.mark.parametrize("then", ["down", "another copy"])
def test_originals_behind_a_link_are_never_deleted(engine: Engine, then: str) -> None:
    original = Path("data/deep/rows")
    original.parent.mkdir(parents=True)
    original.write_text("rows")
    os.utime(original, (1000, 1000))  # as after tar or wget, so that the copy looks just like it
    prepare(engine, "a", setup="")
    copy = Path.home() / ".atoll/reef/a/work/data"
    shutil.rmtree(copy)
    copy.symlink_to(Path("data").absolute())
    if then == "down":
        down(engine, "a")
    else:
        Path(".gitignore").write_text("[z-a]\ndata")  # Git skips an invalid line
        prepare(engine, "a", setup="")
    assert original.read_text() == "rows"


def test_inputs_stay_out_and_odd_names_and_places_come_home(engine: Engine) -> None:
    odd = {"-rf": "1", "-": "5", "it's $(odd)\n\\x": "2", os.fsdecode(b"\xff"): "3", "empty": ""}
    made = {"env/pyvenv.cfg": "", "env/lib/torch.py": "", "__pycache__/a.pyc": ""}
    train(engine, "a", odd | made | {"../out/result": "4", "../learners/a/a.over": ""})
    prepare(engine, "a", setup="")  # a repeated `atoll up` copies train.py again
    assert not down(engine, "a")
    assert texts_in(Path("reef-output/a")) == odd | {"outside/out/result": "4"}
    assert not list(Path.home().iterdir())


def test_repeated_copy_repeats_edits_and_deletions_and_spares_results(engine: Engine) -> None:
    for name in ("trial [1].pt", "tidied.pt", "override.yaml", "edited twice.py", "lost.py"):
        Path(name).write_text("home")
    written = {"trial [1].pt": "site", "tidied.pt": "site", "edited twice.py": "site"}
    train(engine, "a", written)
    work = Path.home() / ".atoll/reef/a/work"
    (work / "lost.py").unlink()
    for name in ("tidied.pt", "override.yaml"):
        Path(name).unlink()
    edits = {"edited twice.py": "edit", "new.py": "edit"}
    for name, text in edits.items():
        Path(name).write_text(text)
    Path("train.py").chmod(0o755)

    others = {"lost.py": "home", "train.py": "train()", "data/downloaded": "rows\n"}
    for _ in range(2):
        prepare(engine, "a", setup="")
        (aside,) = work.glob("edited twice.py.site-*")
        assert texts_in(work) == written | edits | others | {aside.name: "site"}
    assert os.access(work / "train.py", os.X_OK)
    down(engine, "a")
    assert texts_in(Path("reef-output/a")) == dict.fromkeys(
        ["trial [1].pt", "tidied.pt", aside.name], "site"
    )


@pytest.mark.parametrize("name", ["out/best.pt", "it's $(odd)]\n\\x ", "*"])
def test_result_is_never_replaced_by_a_file_that_appears_at_home(engine: Engine, name: str) -> None:
    train(engine, "a", {name: "site"})
    work = Path.home() / ".atoll/reef/a/work"
    Path(name).parent.mkdir(exist_ok=True)
    for text in ("home", "home again"):
        Path(name).write_text(text)
        prepare(engine, "a", setup="")
        assert (work / name).read_text() == "site"
        assert name in (work.parent / COPY_NOTES).read_text()
    Path(name).unlink()
    prepare(engine, "a", setup="")
    assert (work / name).read_text() == "site"


def test_links_and_odd_names_follow_their_edits(engine: Engine) -> None:
    work, odd = Path.home() / ".atoll/reef/a/work", Path("$(odd)]\n\\x ")
    for target in ("first", "second"):
        Path("link").unlink(missing_ok=True)
        Path("link").symlink_to(target)
        odd.write_text(target)
        prepare(engine, "a", setup="")
        assert str((work / "link").readlink()) == (work / odd).read_text() == target
    assert not down(engine, "a") and not list(Path.home().iterdir())


def test_result_that_looks_like_a_file_at_home_comes_home_all_the_same(engine: Engine) -> None:
    """A site that is here writes the same name, with the same size, in the same second."""
    train(engine, "a", {"loss.txt": "0.1"})
    Path("loss.txt").write_text("0.2")
    os.utime("loss.txt", (1, 1))
    down(engine, "a")
    assert texts_in(Path("reef-output/a")) == {"loss.txt": "0.1"}


@pytest.mark.parametrize(
    "setup",
    ["mv ~/labels .", "mv ~/labels/* .", "ln -s ~/labels .", "touch pyvenv.cfg; mv ~/labels lib"],
)
def test_data_that_the_setup_has_only_moved_or_linked_survives(engine: Engine, setup: str) -> None:
    (Path.home() / "labels").mkdir()
    (Path.home() / "labels/all.csv").write_text("a year's work")
    prepare(engine, "a", setup)
    down(engine, "a")
    assert [*texts_in(Path.home()).values()] == ["a year's work"]


def test_what_does_not_fit_above_the_reserve_stays_at_its_site(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def disk_usage(_: Path) -> SimpleNamespace:
        used_bytes = sum(len(text) for text in texts_in(Path.cwd()).values())
        return SimpleNamespace(total=10**6, free=150_000 - used_bytes)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    fit, too_large = {"metrics.json": "{}", "adapter": 30 * LARGE}, {"cache/base": 40 * LARGE}
    train(engine, "a", too_large | fit)
    (said,) = down(engine, "a")
    assert texts_in(Path("reef-output/a")) == fit
    (left,) = Path.home().iterdir()
    assert texts_in(left / "work") == too_large and str(left) in said


def test_two_results_with_one_name_at_home_both_survive(engine: Engine) -> None:
    train(engine, "a", {"outside/r": "1", "../r": "2", "outside/s": "3", "../s/t": "4"})
    assert down(engine, "a")
    texts = texts_in(Path("reef-output/a")) | texts_in(Path.home())
    assert set(texts.values()) == {"1", "2", "3", "4"}


def test_folders_whose_commands_git_or_atoll_would_run_stay_at_their_site(engine: Engine) -> None:
    train(engine, "a", {".git/config": "1", "b/.GIT/config": "2", "b/.atoll/x": "3", "c/d": "4"})
    assert down(engine, "a")
    assert texts_in(Path("reef-output/a")) == {"c/d": "4"}


def test_name_that_is_impossible_at_home_is_the_machines_error(engine: Engine) -> None:
    train(engine, "a", {"outside": "1", "../big": LARGE})
    with pytest.raises(EngineError):
        down(engine, "a")


def test_file_in_the_output_folder_is_never_replaced(engine: Engine) -> None:
    train(engine, "a", {"notes": "site"})
    OutputFolder("reef", "id", print).fetch([nodes_of(engine, "a")])
    Path("reef-output/a/notes").write_text("edited")
    assert down(engine, "a")
    assert texts_in(Path("reef-output/a")) == {"notes": "edited"}
    assert [*texts_in(Path.home()).values()] == ["site"]


def test_files_that_are_not_fetched_stay_on_the_disk_that_was_chosen(engine: Engine) -> None:
    train(engine, "a", {"out/metrics.json": "{}"}, folder="scratch")
    remove_part(engine, "a")
    (left,) = (Path.home() / "scratch").iterdir()
    assert texts_in(left) == {"work/out/metrics.json": "{}"}


def test_file_that_changes_on_its_way_is_not_accepted(engine: Engine) -> None:
    train(engine, "a", {"metrics.json": "{}"})
    nodes = nodes_of(engine, "a")
    (Path.home() / ".atoll/reef/a/work/metrics.json").write_text('{"loss": 1}')
    with pytest.raises(EngineError, match="has changed"):
        OutputFolder("reef", "id", print).fetch([nodes])
    assert len(nodes[0].fetched) == 1 and [*texts_in(Path("reef-output"))] == ["a.log"]
    down(engine, "a")
    assert texts_in(Path("reef-output/a")) == {"metrics.json": '{"loss": 1}'}


def test_each_run_has_its_own_output_folder_which_is_not_sent_to_sites(engine: Engine) -> None:
    for run_id in ("first", "first", "second"):
        OutputFolder("reef", run_id, print).save("a.log", run_id)
    assert texts_in(Path("reef-output")) == {"a.log": "first"}
    assert texts_in(Path("reef-output-2")) == {"a.log": "second"}
    prepare(engine, "a", setup="")
    assert texts_in(Path.home() / ".atoll/reef/a/work") == {"train.py": "train()"}


def test_advice_copies_the_leftovers_to_a_folder_outside_the_project(engine: Engine) -> None:
    box = engine_at("ssh://me@box", "reef", typed("unused", "ssh://me@box"))
    script = f'scp() {{ mkdir "${{@: -1}}"; }}; {box.copy_command("/disk/a b")}'
    subprocess.run(["bash", "-c", script], check=True)
    assert [*Path().iterdir()] == [Path("train.py")]
    assert (Path.home() / "atoll-leftovers/reef-on-box").is_dir()


@pytest.mark.parametrize("folder", ["/a/..", "/a/.", "/a/*", "/a. To get them: touch x\n"])
def test_machine_cannot_choose_what_the_advice_copies_or_add_a_line(
    folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    box = engine_at("ssh://box", "reef", typed("unused", "ssh://box"))
    files = [PartFile(PurePosixPath("x\ny"), 1, 0)]
    monkeypatch.setattr(box, "remove", lambda _: [(folder, files)])
    (sentence,) = remove_part(box, "a", [])
    assert "scp" not in sentence and "\n" not in sentence
