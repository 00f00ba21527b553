"""docs/reference/outcomes.md with real processes. The runs' own limits turn hours into seconds."""

from __future__ import annotations

import re
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.served import command
from examples.test_examples import wait_until
from leftovers import processes_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
COMPLETE, ERROR, SUSPENDED, INCOMPLETE = 0, 2, 3, 4
NUM_SAMPLES, BATCH_SIZE = 4096, 16
REPEAT = "To continue, repeat this command"
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    shutil.copytree(Path(__file__).with_name("user"), tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    yield
    command("down", "reef", "--discard")
    assert not processes_of(tmp_path)


def up(script: str, *options: str, run: str = "", **sites: str) -> int:
    """`sites` has each site's own arguments."""
    text = f'[run]\n{run}\n[launch]\ncommand = "python {script}"\n'
    for name, arguments in sites.items():
        text += f'[[site]]\nname = "{name}"\non = "here"\nargs = "{arguments}"\n'
    Path("reef.toml").write_text(text)
    return command("up", "reef.toml", *options)


def said(capsys: Capture) -> str:
    return " ".join("".join(capsys.readouterr()).split())


def percent_merged(text: str) -> int:
    """The summary only has it if some steps are missing."""
    found = re.search(r"run 'reef' \w+: [^(]*? steps merged (\((?:about )?(\d+)%\))?", text)
    assert found, text
    return int(found[2] or 100)


def trained(site: str = "*") -> Counter[str]:
    """How often each sample was trained on."""
    paths = Path().glob(f"samples-{site}.txt")
    return Counter(sample for path in paths for sample in path.read_text().split())


def have_run_last_lines() -> set[str]:
    return {path.name.removeprefix("last-lines-") for path in Path().glob("last-lines-*")}


@pytest.mark.extended
def test_loop_whose_first_site_is_late_trains_each_sample_once() -> None:
    assert up("loop.py", a="--behind 25", b="") == COMPLETE
    assert len(trained()) > 0.98 * NUM_SAMPLES and trained().total() < 1.02 * NUM_SAMPLES
    assert have_run_last_lines() == {"a", "b"}


@pytest.mark.extended
def test_replacement_goes_on_where_its_seat_had_come_to(capsys: Capture) -> None:
    script = "loop.py --step_s 0.2"
    assert up(script, "--detach", a="", b="") == COMPLETE
    wait_until(lambda: trained("a").total() > 40 * BATCH_SIZE / 2)
    assert up(script, b="", c="") == COMPLETE
    assert "3 sites" not in said(capsys)
    assert len(trained()) > 0.95 * NUM_SAMPLES
    assert len(trained("a") & trained("c")) < len(trained("a")) / 2


@pytest.mark.extended
def test_marked_loop_is_suspended_until_its_second_site_has_come(capsys: Capture) -> None:
    script, sites = "loop.py --resume --max_steps {length:256}", {"a": "", "b": "--needs go"}
    assert up(script, run="max_away_s = 3\nmax_held_s = 6", **sites) == SUSPENDED
    text = said(capsys)
    assert "it has waited 6 s for b" in text and "raise max_held_s" in text
    assert text.count(REPEAT) == 1
    assert 45 <= percent_merged(text) <= 50
    Path("go").touch()
    assert up(script, run="max_away_s = 3\nmax_held_s = 600", **sites) == COMPLETE
    assert 0.95 * NUM_SAMPLES < trained().total() < 1.05 * NUM_SAMPLES


@pytest.mark.extended
def test_finished_loop_trains_for_a_site_that_is_left_out(capsys: Capture) -> None:
    script, run = "loop.py --resume --step_s 0.02", "max_away_s = 3\nmax_held_s = 6"
    assert up(script, run=run, a="", b="--needs go") == SUSPENDED
    # `up` may see the failed start first, or the suspension that follows from it.
    assert up(script, run=run, a="") in (2, SUSPENDED)
    assert "move that checkpoint away" in said(capsys)
    Path("checkpoint-a.txt").unlink()
    assert up(script, run=run, a="") == COMPLETE
    assert len(trained()) > 0.95 * NUM_SAMPLES


@pytest.mark.parametrize("data", ["own", pytest.param("non-iid", marks=pytest.mark.heavy)])
@pytest.mark.extended
def test_own_data_is_suspended_until_all_of_it_has_come(data: str, capsys: Capture) -> None:
    run = f'data = "{data}"\nmax_away_s = 3\nmax_held_s = '
    sites = {"a": "--data_dir 1", "b": "--data_dir 2 --needs go"}
    assert up("trainer.py", run=f"{run}6", **sites) == SUSPENDED
    text = said(capsys)
    assert "it has waited 6 s for b" in text and percent_merged(text) <= 50
    assert not have_run_last_lines()
    Path("go").touch()
    assert up("trainer.py", run=f"{run}600", **sites) == COMPLETE
    assert percent_merged(said(capsys)) >= 95 and have_run_last_lines() == {"a", "b"}


@pytest.mark.extended
def test_evaluation_may_take_longer_than_any_limit() -> None:
    script = "trainer.py --eval_batches 14 --eval_batch_s 1"
    assert up(script, run="max_held_s = 10\npatience_s = 5", a="") == COMPLETE


@pytest.mark.extended
def test_pause_without_a_sign_of_life_suspends_the_run(capsys: Capture) -> None:
    script = "trainer.py --eval_batch_s 15"
    assert up(script, run="max_held_s = 5\npatience_s = 5", a="") == SUSPENDED
    text = said(capsys)
    assert "raise max_held_s" in text and REPEAT in text and not have_run_last_lines()
    assert up(script, run="max_held_s = 600\npatience_s = 5", a="") == COMPLETE


@pytest.mark.extended
def test_script_that_keeps_crashing_is_shown_and_can_be_fixed(capsys: Capture) -> None:
    Path("bug").touch()
    assert up("loop.py --max_steps 100", a="", b="") == SUSPENDED
    text = said(capsys)
    assert "the script has a bug" in text and "Fix the error" in text and REPEAT in text
    Path("bug").unlink()
    assert up("loop.py --max_steps 100", a="", b="") == COMPLETE


def test_limit_leaves_a_run_incomplete_and_its_model_says_so(capsys: Capture) -> None:
    assert up("loop.py --step_s 2", run="[service]\nmax_hours = 0.004", a="") == INCOMPLETE
    percent = percent_merged(said(capsys))
    assert command("down", "reef") == 0
    assert percent < 50 and f"{percent}%" in said(capsys)
    assert f"{percent}%" in Path("reef-model/README.md").read_text()


def test_start_that_is_stopped_keeps_its_logs(capsys: Capture) -> None:
    assert up("loop.py --no_such_option", a="", b="") == ERROR
    text = said(capsys)
    assert "unrecognized arguments" in text and ".atoll/logs" in text
    assert "command without" not in text, "leaving a site out wouldn't help"
    logs = [path.read_text() for path in Path(".atoll/logs/reef").glob("*.log")]
    assert any("unrecognized arguments" in log for log in logs)
