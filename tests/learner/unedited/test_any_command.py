"""`atoll run` with loops that know nothing of Atoll, and with commands that can't work."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import atoll
import warm
from atoll.launcher.config.ports import free_port
from atoll.learner.unedited import boot
from cli.served import command
from common.links.http_proxy import http_proxy
from examples.test_examples import wait_until
from launcher.sites import Run, pid_of, run
from leftovers import processes_of

__all__ = ["run"]  # a fixture
pytestmark = pytest.mark.slow
FOREVER = ("--steps", 10**9)
LOOP = """
import copy, os, time, torch
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 8))
average, trained = copy.deepcopy(model), model
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    trained = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
rows = torch.randn(4096, 8)
loader = torch.utils.data.DataLoader(rows, 16, shuffle=True)
# before
for epoch in range(int(os.environ.get("EPOCHS", 10**6))):
    for number, batch in enumerate(loader):
        if not epoch and number == 1:  # the first batch is left out
            print("first row", batch[0, 0].item())
        optimizer.zero_grad()
        (trained(batch) - 2 * batch).square().mean().backward()
        optimizer.step()
        time.sleep(0.01)
"""
GAN = """
import time, torch
nets = {name: torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in "abc")) for name in "gd"}
g, d = (torch.optim.Adam(each.parameters()) for each in nets.values())
while True:
    fake = nets["g"](torch.randn(8, 4))
    for optimizer, loss in ((d, lambda: nets["d"](fake.detach())), (g, lambda: nets["d"](fake))):
        optimizer.zero_grad()
        loss().square().mean().backward()
        optimizer.step()
    time.sleep(0.01)
"""


def test_two_unedited_loops_learn_together_and_one_is_restarted(run: Run) -> None:
    script = run.begin(*FOREVER).script(LOOP)
    ann, bob = run.site("ann", *script), run.site("bob", *script)
    wait_until(lambda: (run.home / ".atoll/bob.0.model/0.safetensors").exists())
    ann.is_merged()
    bob.crash()
    run.stop()
    said = [each.exits_with(0) for each in (ann, bob)]
    assert "found Sequential, trained by Adam" in said[0] and "atoll export" in said[0]
    assert "killed by signal 9; restarting it" in said[1] and "with a warm-up" in said[1]
    rows = [line for each in said for line in each.splitlines() if line.startswith("first row")]
    # The restarted loop may get its unmerged lease again.
    assert len(rows) == 3 and rows[0] != rows[1], "the script's seed is the same everywhere"
    found = load_file(run.export() / "model.safetensors")
    assert (found["1.weight"] @ found["0.weight"] - 2 * torch.eye(8)).abs().max() < 0.3


PEEKS = """
next(iter(loader))
import atoll
atoll.attach(model, optimizer)
"""


def test_loops_that_read_a_batch_before_they_attach_get_different_orders(run: Run) -> None:
    script = run.begin(*FOREVER).script(LOOP.replace("# before", PEEKS))
    sites = [run.site(name, *script) for name in ("ann", "bob")]
    wait_until(lambda: all("first row" in site.said for site in sites))
    assert len({re.findall("first row (.*)", site.said)[0] for site in sites}) == 2


def test_site_joins_through_the_proxy_in_its_environment(run: Run) -> None:
    options = ("--steps", 100, "--learners", 1, "--address", f"far.invalid:{free_port()}")
    script = run.begin(*options).script(LOOP)
    with http_proxy() as proxy:
        run.site("ann", *script, https_proxy=proxy.url).exits_with(0)
    assert len(load_file(run.export() / "model.safetensors")) == 4


def test_compiled_optimizer_step_compiles_nothing_of_atoll(run: Run) -> None:
    compiled = 'optimizer.step = torch.compile(optimizer.step, backend="eager")'
    logged = "import logging; torch._logging.set_logs(dynamo=logging.INFO)"
    script = LOOP.replace("# before", f"{compiled}\n{logged}")
    said = run.begin("--steps", 30, "--learners", 1).site("ann", *run.script(script)).exits_with(0)
    traced = re.findall(r"start tracing \S+ (\S+)", said)
    assert any("torch/optim/" in path for path in traced)
    assert [path for path in traced if path.startswith(str(Path(atoll.__file__).parent))] == []


def test_both_networks_of_a_gan_are_found_whichever_steps_first(run: Run) -> None:
    site = run.begin("--steps", 150, "--learners", 1).site("ann", *run.script(GAN))
    said = site.exits_with(0)
    assert "found Sequential and Sequential" in said and "restarting it" not in said
    assert len(load_file(run.export() / "model.safetensors")) == 12


@pytest.mark.parametrize("has_store", [False, True], ids=["it saw the end", "the store knows"])
def test_site_that_starts_after_the_run_has_nothing_to_do(run: Run, has_store: bool) -> None:
    store = ("--at", run.home / "store") if has_store else ()
    script = run.begin("--steps", 30, "--learners", 1, *store).script(LOOP)
    run.site("ann", *script).exits_with(0)
    wait_until(lambda: not processes_of(run.folder.root))  # the syncer exits
    said = run.site("bob" if has_store else "ann", *script).exits_with(0)
    assert "the run is over, and its syncer has exited" in said and "first row" not in said


SLOW_EVALUATION = """
import atoll
learner = atoll.join(model, optimizer)
while learner.step(tokens=1):
    trained(rows[:4]).sum().backward()
    optimizer.step()
    time.sleep(0.01)
time.sleep(12)  # longer than the syncer would stay
learner.show(eval_loss=1.25)
learner.close()
raise SystemExit
"""


def test_syncer_waits_for_the_evaluation_of_the_final_model(run: Run) -> None:
    run.begin("--steps", 200, "--learners", 1)
    run.site("ann", *run.script(LOOP.replace("# before", SLOW_EVALUATION))).exits_with(0)
    wait_until(lambda: run.held_out("ann") == [1.25])


def test_site_leaves_in_order_past_a_launcher_even_if_told_twice(run: Run) -> None:
    _, script = run.begin(*FOREVER).script(LOOP)
    site = run.site("ann", "sh", "-c", f"{sys.executable} {script} && touch published")
    pid = pid_of(site.is_merged())
    for each in (site.process.pid, pid, site.process.pid, pid):
        os.kill(each, signal.SIGTERM)
    assert "sending its remaining work" in site.exits_with(75)
    wait_until(lambda: "SIGTERM" in run.status().get("degraded", ""))
    assert not (run.home / "published").exists()


def test_learner_does_not_outlive_atoll_run(run: Run) -> None:
    site = run.begin(*FOREVER).site("ann", *run.script(LOOP))
    site.is_merged()
    site.process.kill()
    wait_until(lambda: "SIGTERM" in run.status().get("degraded", ""))


@pytest.mark.heavy
def test_crashes_mistakes_and_signals_get_past_torchrun(run: Run) -> None:
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
    site = run.begin(*FOREVER).site("ann", *torchrun, run.script(LOOP)[1])
    site.crash()
    site.process.terminate()
    assert "of its training was merged or sent" in site.exits_with(75)
    other = run.site(
        "bob", *torchrun, run.script(LOOP.replace("16)", "17)").replace("(16", "(17"))[1]
    )
    said = other.exits_with(2)
    assert "doesn't match the run" in said.splitlines()[-1] and "restarting it" not in said


def test_script_that_calls_atoll_is_left_alone_and_so_is_a_sitecustomize(run: Run) -> None:
    own = run.home / "own"
    own.mkdir()
    (own / "sitecustomize.py").write_text("MINE = 'my own sitecustomize'")
    joins = "import atoll, sitecustomize; print(sitecustomize.MINE); atoll.attach(model, optimizer)"
    script = run.begin("--steps", 60, "--learners", 1).script(LOOP.replace("# before", joins))
    paths = f"{own}{os.pathsep}{Path(boot.__file__).parents[2]}"
    said = run.site("ann", *script, PYTHONPATH=paths).exits_with(0)
    assert "my own sitecustomize" in said and "ann joined run" in said and "found" not in said


HIDES_ATOLL = "import sys; sys.modules['atoll'] = None\n"
ATTACH = "import atoll; atoll.attach(model, optimizer)"
SECOND_MODEL = "torch.optim.SGD(average.parameters()).step()"


@pytest.mark.parametrize(
    ("options", "code", "why"),
    [
        ((), "print('nothing to do')", "without joining the run: it hasn't started a Trainer"),
        ((), "1 / 0", "exited with code 1, and has failed 3 times in a row"),
        ((), HIDES_ATOLL + LOOP, "can't import Atoll: install it there"),
        ((), LOOP.replace("# before", ATTACH), "Give the run a length: --steps"),
        (FOREVER, LOOP, "the run isn't over. Let its loop run for longer"),
        (FOREVER, LOOP + SECOND_MODEL, "A run trains one model once"),
    ],
    ids=["never trains", "crashes", "no Atoll", "no length", "too short", "two models"],
)
def test_mistake_is_said_with_its_fix(run: Run, options: tuple[str], code: str, why: str) -> None:
    cold = warm.cold({}) if code.startswith(HIDES_ATOLL) else {}
    site = run.begin(*options).site("ann", *run.script(code), EPOCHS="1", **cold)
    assert why in site.exits_with(2).splitlines()[-1]


def test_command_that_escapes_the_hook_does_not_train_on_alone(run: Run) -> None:
    python, script = run.begin(*FOREVER).script(LOOP)
    site = run.site("ann", "--start-s", 1, "--", python, "-I", script)
    assert "don't use `python -I`" in site.exits_with(2)


def test_missing_command_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert command("run", "--invite", "x", "--name", "a", "--", "no-such-trainer", "--json") == 2
    assert "'no-such-trainer' isn't a command" in capsys.readouterr().err
