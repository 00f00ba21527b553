"""`atoll up`, `logs` and `down` with sites on this machine. tests/engines has the other places."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from atoll.common.observe.status import load_status
from atoll.common.protocol.invite import Invite
from atoll.common.syncer_client import ask_to_stop, fetch_status
from atoll.launcher import model_upload
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.engines.here import Here
from atoll.launcher.model import weight_files
from atoll.launcher.model_upload import send_model
from atoll.launcher.node.part import Part
from atoll.launcher.outputs import OutputFolder
from cli.served import LIMIT_S, command
from docs.test_pages import blocks
from engines.user import TRAIN
from examples.test_examples import wait_until
from launcher.sites import Run, pid_of, run
from launcher.strangers import files_in, plant_strangers
from leftovers import processes_of
from syncer.client import serving, settings_of, until

__all__ = ["run"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
FILE = """
[run]
budget_steps = 1_000_000
[launch]
command = "python train.py"
"""
SITE = '[[site]]\nname = "{}"\non = "here"\nprice_per_hour = 3600\n'
COUNTS_AS_BUSY = """
import sys
if "syncer" in sys.orig_argv or "train.py" == sys.orig_argv[1]:
    import atoll.tensors.fastest
    atoll.tensors.fastest.BUSY_NUMEL = 1
"""
RUN = Path(".atoll/runs/reef")


@pytest.fixture(autouse=True)
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(TRAIN.replace("sleep(0.2)", "sleep(0.01)"))
    yield
    is_left = RUN.exists() or processes_of(tmp_path)
    command("down", "reef", "--discard")
    assert not is_left


def status() -> dict[str, Any]:
    """On a busy machine, the syncer may miss the time limit of a single request."""
    return dict(until(lambda: fetch_status(invite_at(RUN)), "the status", LIMIT_S))


def kill_processes(command_line: bytes, folder: Path = RUN) -> None:
    """Kill the run's processes that have this in their command line."""
    pids = processes_of(folder.absolute())
    lines = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in pids}
    victims = [pid for pid in pids if command_line in lines[pid]]
    assert victims
    for pid in victims:
        os.kill(pid, signal.SIGKILL)


def script_with_loader(num_steps: int) -> str:
    """`train.py` with a loop that ends, and whose batches can be sliced."""
    loader = f"loader = torch.utils.data.DataLoader(torch.randn({16 * num_steps}, 8), 16)"
    loop = f"{loader}\nfor step, rows in enumerate(loader):"
    return Path("train.py").read_text().replace("while True:\n    rows = torch.randn(16, 8)", loop)


def error_of_model() -> float:
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 8))
    model.load_state_dict(load_file("reef-model/model.safetensors"))
    rows = torch.randn(256, 8)
    return float((model(rows) - 2 * rows).square().mean().item())


def test_first_example_of_the_docs_trains_a_model(capsys: pytest.CaptureFixture[str]) -> None:
    first = next(each for each in blocks("sh") if each.page.name == "own-loop.md")
    up, down = (shlex.split(line)[1:] for line in first.text.splitlines())
    Path("train.py").write_text(script_with_loader(300))
    assert command(*up) == 0
    assert not processes_of(RUN.absolute())
    assert "nothing was trained" not in capsys.readouterr().out
    assert command(*up) == 0, "it is over, and stays so"
    said = capsys.readouterr().out
    assert "nothing was trained" in said and "--new" in said
    assert command(*down) == 0
    assert error_of_model() < 0.1


@pytest.mark.extended
def test_run_follows_its_file_and_keeps_a_model_that_was_saved_wrongly(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def up(*names: str, options: tuple[str, ...] = ()) -> dict[str, Any]:
        Path("reef.toml").write_text(FILE + "".join(SITE.format(each) for each in names))
        assert command("up", "reef.toml", "--detach", *options) == 0
        wait_until(lambda: all(status()["learners"][each]["merged_in"] for each in names))
        return status()

    first, same = up("ann", "bob"), up("ann", "bob")
    later = up("ann", "cat")
    assert first["epoch"] == same["epoch"] == later["epoch"] - 1, "the syncer needs cat's price"
    assert first["learners"]["bob"]["process"] == same["learners"]["bob"]["process"]
    assert first["learners"]["ann"]["process"] == later["learners"]["ann"]["process"]
    assert [*later["learners"]] == ["ann", "cat"] and not later["missing"]
    assert later["price_per_hour"] == 7200 and later["cost"] > first["cost"] > 0
    capsys.readouterr()
    assert command("logs", "reef", "cat", "--json") == 0
    logs = json.loads(capsys.readouterr().out)
    assert "cat joined run" in logs["text"] and {*logs["parts"]} == {"syncer", "ann", "cat"}

    assert command("remove", "reef", "cat", "--revoke") == 0
    wait_until(lambda: "cat" not in status()["learners"])
    assert command("up", "reef.toml", "--detach") == 0
    assert not RunFolder(RUN).own_invite("cat").exists() and not (RUN / "up/here/cat").exists()
    again = up("ann", "cat", options=("--reinvite", "cat"))
    assert again["learners"]["cat"]["process"] != later["learners"]["cat"]["process"]
    assert again["learners"]["ann"]["process"] == later["learners"]["ann"]["process"]
    in_model = again["learners"]["cat"]["in_model"]
    wait_until(lambda: status()["learners"]["cat"]["in_model"] > in_model)

    with monkeypatch.context() as bad_disk:
        wrong = lambda tensors, *rest: save_file({k: v + 1 for k, v in tensors.items()}, *rest)  # noqa: E731
        bad_disk.setattr(weight_files, "save_file", wrong)
        assert command("down", "reef", "--out", "bad") == 1
    assert "4 tensors in bad are damaged" in capsys.readouterr().err
    assert RUN.exists() and not processes_of(RUN.absolute())

    with monkeypatch.context() as no_files:
        no_files.setattr(OutputFolder, "fetch", lambda *_: Path("no/such/folder").touch())
        assert command("down", "reef") == command("down", "reef") == 1
        assert not Path("reef-model-2").exists(), "a verified export is used again"
        Path("reef-model/model.safetensors").write_text("but not after it has changed")
    assert command("down", "reef") == 0
    assert load_file("reef-model-2/model.safetensors")


def test_port_of_another_runs_syncer_is_named(
    tmp_path_factory: pytest.TempPathFactory, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving(tmp_path_factory.mktemp("other"), settings_of(), new=True) as other:
        port = other.address.port
        Path("reef.toml").write_text(f"{FILE}[service]\nport = {port}\n{SITE.format('ann')}")
        assert command("up", "reef.toml") == 2
    assert f"another run's syncer answers at its port, {port}" in capsys.readouterr().err


def test_script_that_fails_is_shown_and_leaves_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    Path("train.py").write_text("import numpi")
    assert command("up", "--name", "reef", "--site", "here", "--", "python", "train.py") == 2
    said = " ".join(capsys.readouterr().err.split())
    assert "| ModuleNotFoundError: No module named 'numpi'" in said
    assert "atoll: here (here): the command exited with code 1" in said


@pytest.mark.extended
def test_numba_that_does_not_work_is_shown_for_the_site_and_the_syncer(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("broken").mkdir()
    Path("broken/numba.py").write_text(
        "import os; raise ImportError('at the site' if os.getenv('TRAINS') else 'at the syncer')"
    )
    Path("broken/sitecustomize.py").write_text(COUNTS_AS_BUSY)
    monkeypatch.setenv("PYTHONPATH", str(Path("broken").absolute()))
    up = ("up", "--name", "reef", "--steps", 400, "--site", "here")
    assert command(*up, "--", "env", "TRAINS=1", "python", "train.py") == 0
    said = " ".join(capsys.readouterr().err.split())
    assert "here warns: numba doesn't work" in said and "syncer warns: numba doesn't work" in said
    assert command("down", "reef") == 0
    assert error_of_model() < 0.1


@pytest.mark.parametrize("store", [(), ("--at", "shared")])
def test_strangers_files_survive_in_every_folder_of_a_run(store: tuple[str, ...]) -> None:
    up = ("up", "--name", "reef", "--dir", "runs/reef", "--steps", 20, "--site", "here")
    assert command(*up, *store, "--", "python", "train.py") == 0
    planted = plant_strangers(Path("runs")) | plant_strangers(Path("shared"))
    assert command("down", "runs/reef") == 0
    assert files_in(Path("runs")) | files_in(Path("shared")) == planted
    assert "here joined run" in Path("reef-output/here.log").read_text()
    dashboard = Path("reef-output/page.html").read_text()
    outputs = json.loads(dashboard.partition('id="outputs">')[2].partition("</script>")[0])
    assert outputs["here"]["command"] == "python train.py"
    assert "processes: 1" in outputs["here"]["last_lines"]


def test_only_one_command_changes_a_run_at_a_time() -> None:
    up = ("up", "--name", "reef", "--steps", 20, "--site", "here", "--", "python", "train.py")
    with RunFolder(RUN).locked():
        assert command(*up) == 1
        assert not list(RUN.iterdir())


def test_down_ends_a_run_that_was_started_by_hand(run: Run) -> None:
    run.begin("--steps", 1_000_000)
    site = run.site("ann", *run.script(Path("train.py").read_text()))
    site.is_merged()
    assert command("down", "reef") == 0
    site.exits_with(0)
    assert Path("reef-model/model.safetensors").exists() and not run.folder.root.exists()
    wait_until(lambda: not processes_of(Path.cwd()))  # the syncer exits by itself, a moment later


@pytest.mark.extended
def test_edit_is_never_ignored(capsys: pytest.CaptureFixture[str]) -> None:
    def up(*options: object) -> int:
        return command(
            "up", "--name", "reef", "--site", "here", *options, "--", "python", "train.py"
        )

    Path("metrics.json").write_text("of an earlier run")
    script = Path("train.py").read_text()
    script = script.replace("while", "open('metrics.json', 'w').write(str(os.getpid()))\nwhile")
    Path("train.py").write_text(f"print('first'){script}")
    assert up("--steps", 300, "--detach") == 0
    Path("train.py").write_text(f"print('second'){script}")
    assert up("--steps", 300) == 2
    assert "train.py was edited" in capsys.readouterr().err
    assert up("--steps", 800, "--continue", "--detach") == 0
    said = capsys.readouterr()
    assert "repeat this command (without --continue)" in said.out
    assert "isn't coming back" not in " ".join(said.err.split())
    assert up("--steps", 800) == 0
    assert "second" in (RUN / "logs/here.log").read_text()

    Path("train.py").write_text(f"print('third'){script}")
    assert up("--steps", 800, "--continue") == 2, "the run has no steps left"
    assert up("--steps", 800) == 2, "so the edit still hasn't been trained with"
    assert command("down", "reef") == 0


@pytest.mark.parametrize("store", [(), ("--at", "shared")])
@pytest.mark.extended
def test_run_that_was_taken_down_goes_on_from_its_model(
    store: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    # A shared folder takes a second. A round of a hundred steps would be merged as after an outage.
    Path("train.py").write_text(TRAIN.replace("sleep(0.2)", "sleep(0.05)"))
    up = ("up", "--name", "reef", "--site", "here", *store)
    assert command(*up, "--steps", 300, "--", "python", "train.py") == 0
    assert command("down", "reef", "--out", "models/first") == 0

    # With this rate, the sites can only hand back what they were given.
    Path("train.py").write_text(Path("train.py").read_text().replace("0.02", "0.0"))
    again = (*up, "--steps", 50, "--continue", "--", "python", "train.py")
    Path("models").rename("elsewhere")
    assert command(*again) == 2, "it mustn't begin with an untrained model instead"
    Path("elsewhere").rename("models")

    def send_through_a_bad_day(model: Path, invite: Invite) -> Iterator[float]:
        shares = send_model(model, invite)
        yield from islice(shares, 2)
        kill_processes(b"atoll\0syncer")
        yield from islice(shares, 1)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(model_upload, "send_model", send_through_a_bad_day)
        assert command(*again) == 130
    assert command(*again) == 0
    assert command("down", "reef") == 0
    models = [load_file(f"{name}/model.safetensors") for name in ("models/first", "reef-model")]
    torch.testing.assert_close(*models)
    assert not Path("shared/reef").exists()
    assert error_of_model() < 0.1


@pytest.mark.extended
def test_new_model_is_still_merged_as_new_when_it_goes_on() -> None:
    script = Path("train.py").read_text().replace("(8, 16),", "(8, 16), torch.nn.LayerNorm(16),")
    decays = "    optimizer.param_groups[0]['lr'] *= 0.98\n"  # a constant rate gets mild steps
    Path("train.py").write_text(script + decays)
    up = ("up", "--name", "reef", "--site", "here", "--steps", 100)
    for options in ((), ("--continue",)):
        assert command(*up, *options, "--", "python", "train.py") == 0
        assert command(*up, "--", "python", "train.py") == 0, "its settings still match"
        assert command("down", "reef") == 0
    assert "the model is new (by the setting" in Path("reef-output-2/syncer.log").read_text()


@pytest.mark.extended
def test_run_that_has_lost_its_log_goes_on_where_it_was(capsys: pytest.CaptureFixture[str]) -> None:
    up = ("up", "--name", "reef", "--steps", 2000, "--site", "here")
    assert command(*up, "--detach", "--", "python", "train.py") == 0
    wait_until(lambda: status()["merged_steps"] > 1200)
    here = Here("here", "reef", RunFolder(RUN))
    for name in ("here", "syncer"):
        here.stop(name)
    shutil.rmtree(RUN / "state")

    assert command(*up, "--", "python", "train.py") == 2, "the disk may come back"
    # With this rate, the site can't learn again what was lost.
    Path("train.py").write_text(Path("train.py").read_text().replace("0.02", "0.0"))
    assert command(*up, "--rescue", "--continue", "--", "python", "train.py") == 0
    said = " ".join(capsys.readouterr().err.split())
    assert 25 <= int(said.partition("continues from reef-rescued, at ")[2].partition("%")[0]) < 100
    last = load_status(RunFolder(RUN).blobs())
    assert last["merged_steps"] >= last["budget_steps"] == 2000
    assert last["learners"]["here"]["step"] < 1700
    assert command("down", "reef") == 0
    assert error_of_model() < 0.1


@pytest.mark.extended
def test_run_of_init_is_started_from_its_own_file_and_survives_its_supervisors() -> None:
    root = Path(".atoll/runs/reef")
    assert command("init", root, "--steps", 10**6, "--address", f"127.0.0.1:{free_port()}") == 0
    assert command("up", "--name", "reef", "--site", "here", "--", "python", "train.py") == 2
    with (root / "reef.toml").open("a") as file:
        file.write('[[site]]\nname = "ann"\non = "here"\ncommand = "python train.py"\n')
    assert command("up", "reef", "--detach") == 0
    assert sorted(path.name for path in root.parent.rglob("*.toml")) == ["reef.toml", "run.toml"]

    def lives() -> tuple[int, int]:
        now = fetch_status(invite_at(root))
        ann = now.get("learners", {}).get("ann")
        return (now["epoch"], ann["incarnation"]) if ann and ann["merged_in"] else (0, 0)

    wait_until(lambda: lives() == (1, 1))
    kill_processes(b"part.json", root)
    wait_until(lambda: lives() == (2, 2))
    assert command("down", "reef") == 0
    assert command("up", "reef", "--continue", "--detach") == 0, "its file has come home"
    assert command("down", "reef") == 0


def test_tied_part_whose_processes_were_killed_is_not_running() -> None:
    """The process that ties it to `up` survives, because it only waits for `up` to end."""
    here = Here("here", "reef", RunFolder(Path("folder")))
    here.parts_to_tie = {"ann"}
    waits = ("sh", "-c", "echo $$ >supervisor; exec sleep 600")
    part = Part("reef", SiteTable(name="ann", on="here"), atoll=waits)
    here.prepare(part, None)
    here.start(part)
    wait_until(lambda: Path("supervisor").exists() and Path("supervisor").read_text())
    for file in ("folder/up/here/ann/pid", "supervisor"):
        os.kill(int(Path(file).read_text()), signal.SIGKILL)
    wait_until(lambda: here.states()["ann"].phase == "stopped")
    here.close()
    wait_until(lambda: not processes_of(Path.cwd()))


def test_site_that_is_still_loading_at_the_end_stops_without_up() -> None:
    Path("train.py").write_text(
        "import os, time\nif os.path.exists('slow-' + os.environ['ATOLL_NAME']): time.sleep(600)"
        + Path("train.py").read_text()
    )
    up = ("up", "--name", "reef", "--steps", 10**6, "--site", "here", "--site", "here", "--detach")
    assert command(*up, "--", "python", "train.py") == 0
    Path("slow-here-2").touch()
    os.kill(pid_of(status()["learners"]["here-2"]), signal.SIGKILL)
    wait_until(lambda: "restarting it" in (RUN / "logs/here-2.log").read_text())
    ask_to_stop(invite_at(RUN))
    wait_until(lambda: Here("here", "reef", RunFolder(RUN)).states()["here-2"].phase == "over")
    assert command("down", "reef", "--discard") == 0


@pytest.mark.extended
def test_script_that_fails_later_is_shown_and_does_not_end_the_run(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Its learner leaves as if the loop had ended. Only the exit code tells the difference."""
    fails = "    if (count := globals().get('count', 0) + 1) == 500: exit('no such label')\n"
    Path("train.py").write_text(Path("train.py").read_text() + fails)
    up = ("up", "--name", "reef", "--steps", 10**6, "--site", "here", "--", "python", "train.py")
    assert command(*up) == 3
    said = " ".join("".join(capsys.readouterr()).split())
    assert "here has crashed" in said and "| no such label" in said
    assert said.count("Fix the error") == 1
    assert command("down", "reef") == 0


def test_script_that_fails_after_its_loop_fails_up(capsys: pytest.CaptureFixture[str]) -> None:
    loop = "loader = torch.utils.data.DataLoader(range(50))\nfor _ in loader"
    script = Path("train.py").read_text().replace("while True", loop)
    Path("train.py").write_text(script + "torch.safe(model, 'last.pt')\n")
    up = ("up", "--name", "reef", "--site", "here", "--", "python", "train.py")
    assert command(*up) == 2
    said = " ".join(capsys.readouterr().err.split())
    assert "no attribute 'safe'" in said and "hasn't succeeded at any site" in said
    assert command(*up) == 2, "a retry mustn't pass"
    assert command("down", "reef") == 0


@pytest.mark.extended
def test_crash_right_after_the_first_steps_is_healed(capsys: pytest.CaptureFixture[str]) -> None:
    """The status in a store is only saved now and then, so it never shows those steps."""
    fails_once = (
        "    if (count := globals().get('count', 0) + 1) == 3 and not os.path.exists('failed'):\n"
        "        os.mkdir('failed'); os._exit(1)\n"
    )
    Path("train.py").write_text(Path("train.py").read_text() + fails_once)
    up = ("up", "--name", "reef", "--at", Path("shared").absolute(), "--steps", 300)
    assert command(*up, "--site", "here", "--", "python", "train.py") == 0
    assert "here has crashed" in " ".join(capsys.readouterr().err.split())
    assert command("down", "reef") == 0


@pytest.mark.extended
def test_trainers_here_have_their_own_folders_and_only_one_pushes() -> None:
    pytest.importorskip("transformers")
    trainer = Path(__file__).with_name("stops_early.py").read_text()
    pushes = "print('may push:', 'transformers' in trainer.push_to_hub.__code__.co_filename)"
    Path("train.py").write_text(trainer + pushes)
    words = (
        "python",
        "train.py",
        "--max_steps",
        500,
        "--output_dir",
        "out",
        "--run_name",
        "{site}",
    )
    up = ("up", "--name", "reef", "--site", "here", "--site", "here")
    assert command(*up, "--", *words) == 0
    results = {path: path.stat().st_mtime for path in Path().glob("out*/**/*.safetensors")}
    assert command(*up, "--continue", "--", *words) == 2, "the config isn't any longer"
    assert {path: path.stat().st_mtime for path in results} == results
    assert command("down", "reef") == 0
    saved = [torch.load(path, weights_only=False) for path in Path().glob("out*/training_args.bin")]
    assert sorted(arguments.run_name for arguments in saved) == ["here", "here-2"]
    assert "may push: True" in Path("reef-output/here.log").read_text()
    assert "may push: False" in Path("reef-output/here-2.log").read_text()


@pytest.mark.extended
def test_site_that_is_too_small_does_not_keep_the_other_from_saving_the_model(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The other pauses until it is given up. Otherwise much of so short a run would be missing."""
    script = script_with_loader(500)
    fails = """\
    if step == 3 and os.environ["ATOLL_NAME"] == "here-2":
        print(end="x", file=open("crashes", "a"), flush=True)
        raise MemoryError
    time.sleep(0.5 if step < 4 else 0)  # slices are dealt a second ahead
    if step == 3:
        while open("crashes", "a+").tell() < 2:
            time.sleep(0.1)
        time.sleep(10)
"""
    Path("train.py").write_text(f"{script}{fails}torch.save(model.state_dict(), 'last.pt')")
    up = ("up", "--name", "reef", "--site", "here", "--site", "here")
    assert command(*up, "--", "python", "train.py") == 0
    assert "MemoryError" in capsys.readouterr().err
    assert command("down", "reef") == 0
    assert "here-2 didn't finish" in capsys.readouterr().out
    torch.testing.assert_close(torch.load("last.pt"), load_file("reef-model/model.safetensors"))
    assert error_of_model() < 0.1


@pytest.mark.extended
def test_syncer_stops_once_every_site_has_given_up_and_the_run_can_go_on() -> None:
    fails = (
        "    if (count := globals().get('count', 0) + 1) == 150 and os.path.exists('oom'): 1 / 0"
    )
    Path("train.py").write_text(Path("train.py").read_text() + fails)
    Path("oom").touch()
    file = FILE.replace("1_000_000", "600") + "max_alone_s = 8\n" + SITE.format("ann")
    Path("reef.toml").write_text(file)
    assert command("up", "reef.toml", "--detach") == 0
    here = Here("here", "reef", RunFolder(RUN))
    wait_until(lambda: {state.phase for state in here.states().values()} == {"failed"})
    Path("oom").unlink()
    assert command("up", "reef.toml") == command("down", "reef") == 0
    assert error_of_model() < 0.1


SKIPS = """
import atoll
with atoll.join(model) as learner:
    while learner.step(tokens=1, applied=(count := globals().get("count", 0) + 1) < 200):
        (model(rows := torch.randn(16, 8)) - 2 * rows).square().mean().backward()
        if count < 199:
            optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.01)
"""


@pytest.mark.parametrize("says", ["has taken no step", "has skipped its last"])
@pytest.mark.extended
def test_run_whose_steps_do_not_count_is_suspended_with_a_model(
    says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    script = Path("train.py").read_text()
    hangs = "    if (count := globals().get('count', 0) + 1) == 200: time.sleep(10**6)"
    Path("train.py").write_text(
        script.partition("while")[0] + SKIPS if "skip" in says else script + hangs
    )
    file = FILE.replace("[launch]", "patience_s = 20\n[launch]")
    Path("reef.toml").write_text(file + SITE.format("ann"))
    assert command("up", "reef.toml") == 3
    assert f"reaching the model: ann {says}" in " ".join(capsys.readouterr().out.split())
    assert command("down", "reef") == 0
    assert "0% of the run's training" in capsys.readouterr().out and error_of_model() < 0.1


@pytest.mark.extended
def test_site_that_hangs_once_is_started_again_while_the_other_trains() -> None:
    hangs = """    count = globals().get("count", 0) + 1
    if count == 200 and os.environ["ATOLL_NAME"] == "bob" and not os.path.exists("hung"):
        os.mkdir("hung"); time.sleep(10**6)"""
    Path("train.py").write_text(Path("train.py").read_text() + hangs)
    file = FILE.replace("[launch]", "patience_s = 20\n[launch]")
    Path("reef.toml").write_text(file + SITE.format("ann") + SITE.format("bob"))
    assert command("up", "reef.toml", "--detach") == 0
    wait_until(Path("hung").exists)
    hung = status()["learners"]["bob"]["process"]

    def is_back() -> bool:
        bob = status()["learners"].get("bob", {})
        return bool(bob.get("merged")) and bob["process"] != hung

    wait_until(is_back)
    assert command("down", "reef") == 0


@pytest.mark.parametrize(
    ("launcher", "ending", "num_starts", "codes"),
    [
        ("python", "try: {}[0]\nexcept KeyError as error: raise OSError from error", 1, {2}),
        # Its last round can't be sent, which may be more than 5% of so short a run.
        ("torchrun --nproc-per-node 2", "assert os.environ['RANK'] != '0'", 1, {2, 3}),
        ("python", "    assert step < 25", 2, {3}),
        (
            "python",
            "    step < 15 or os.path.getsize('starts') > 2 or os.kill(os.getpid(), 9)",
            3,
            {0},
        ),
    ],
    ids=["after the loop", "after the loop, two processes", "at one step", "kills"],
)
def test_training_is_only_repeated_if_that_may_help(
    launcher: str, ending: str, num_starts: int, codes: set[int]
) -> None:
    note = "print(end='x', file=open('starts', 'a'), flush=True)"
    notes = f"\nif os.environ.get('RANK', '0') == '0': {note}\ntorch.manual_seed"
    script = script_with_loader(60).replace("\ntorch.manual_seed", notes, 1)
    Path("train.py").write_text(script + ending)
    code = command("up", "--name", "reef", "--site", "here", "--", *launcher.split(), "train.py")
    assert len(Path("starts").read_text()) == num_starts and code in codes
    assert command("down", "reef") == 0


@pytest.mark.extended
def test_sites_on_one_machine_do_not_collide_on_their_launchers_port() -> None:
    Path("train.py").write_text(script_with_loader(1000))  # its last round is under 5%
    torchrun = ("torchrun", "--nproc-per-node", 2, "--master-port", free_port(), "train.py")
    assert command("up", "--name", "reef", "--site", "here", "--site", "here", "--", *torchrun) == 0
    assert command("down", "reef") == 0
