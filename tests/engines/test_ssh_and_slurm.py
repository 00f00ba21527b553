"""`atoll up` with real SSH servers and a real Slurm. Only port 22 is open on the boxes, and Slurm's
nodes can only reach them through the login node.
"""

from __future__ import annotations

import json
import re
import subprocess
import time
from operator import itemgetter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from engines.user import HEAD, TOKEN, User, assert_clean, lab, needs, site
from lab import ACTIVATE, Lab, ip_of, wait_until

__all__ = ["lab"]  # a fixture
pytestmark = needs()
KILL_TRAINER = "pkill -KILL -u u -f '[p]ython3? (-u )?train.py'"
START_SYSTEMD = """install -d -o u /run/user/1000 /sys/fs/cgroup/user
echo $$ >/sys/fs/cgroup/user/cgroup.procs; chown -R u /sys/fs/cgroup/user
HOME=/home/u XDG_RUNTIME_DIR=/run/user/1000 setsid setpriv --reuid=u --regid=u --clear-groups \\
    /lib/systemd/systemd --user >/tmp/systemd.log 2>&1 &"""
"""What the machine's own systemd does at boot for a user who lingers."""


@pytest.fixture(scope="module")
def machines(lab: Lab) -> Lab:
    for name in "abc":
        lab.sshd(name)
    lab.slurm()
    return lab


@pytest.fixture
def user(machines: Lab) -> User:
    return User(machines, "ssh, slurm")


def assert_nothing_is_left(user: User) -> None:
    assert_clean(*(each for each in user.lab.machines.values() if each.name != "bucket"))
    assert not user.lab["login"].run("squeue -h")
    assert not user.laptop.path("/home/u/reef/.atoll/runs/reef").exists()


def test_one_command_starts_a_run_that_heals_alone_and_one_brings_it_home(user: User) -> None:
    a, b, login = (user.lab[name] for name in ("a", "b", "login"))
    keys = a.run("cat .ssh/authorized_keys")
    up = f"up --steps 1000000 --secret TOKEN --setup '{ACTIVATE}' --detach"
    up += " --site ssh://u@a --site ssh://b --site slurm://u@login/gpu"
    user.after("up", lambda: user.atoll(f"{up} -- python train.py"), "a", "b", "login")
    assert f"token: {len(TOKEN)}" in user.atoll("logs reef login")
    user.assert_no_leak(a, b, login, user.lab["node1"], user.laptop)
    settings = a.run("cat .atoll/reef/syncer/run-*/run.toml")  # what learners get
    assert "train.py" not in settings and "ssh" not in settings and "login" not in settings

    before = user.status()
    assert "is already up" in user.atoll(f"{up} -- python train.py")
    assert user.status()["epoch"] == before["epoch"]
    assert user.learner("b")["process"] == before["learners"]["b"]["process"]
    said = user.atoll(f"{up} --dir other -- python train.py", 2)
    assert "a (ssh://u@a) a run named 'reef' is already up there" in said

    # The sites' key can't run a command, or reach another port.
    ssh = "ssh -F none -oStrictHostKeyChecking=no -i .atoll/reef/b/node-b/tunnel.key u@a"
    assert not b.run(f"{ssh} echo hello")
    assert "prohibited" in b.attempt(f"{ssh} -W 127.0.0.1:22").stderr

    user.laptop.set_online(False)
    user.after("a trainer is killed", lambda: b.root(KILL_TRAINER), "b")
    user.after(
        "all Python of a site is killed", lambda: b.root("pkill -KILL -u u 'atoll|python'"), "b"
    )
    user.after("the syncer is killed", lambda: a.root("pkill -KILL -f '[a]toll syncer'"))
    user.after(
        "its supervisor is killed", lambda: a.root("pkill -KILL -f '[a]toll part .*/syncer/'")
    )
    user.after(
        "a Slurm job's trainer is killed", lambda: user.lab["node1"].root(KILL_TRAINER), "login"
    )
    warn = "scancel --batch --signal=USR1 --user=u"
    user.after("a Slurm job reaches its time limit", lambda: login.run(warn), "login")
    assert "it received SIGTERM" in login.run("cat .atoll/reef/login/log")
    said = user.atoll("down reef", 1)
    assert "Nothing was deleted" in said and "login on slurm://u@login/gpu may still cost" in said
    user.laptop.set_online(True)

    # One site is added, and one is left out.
    up = up.replace("ssh://b", "ssh://c")
    user.after("a site is added", lambda: user.atoll(f"{up} -- python train.py"), "c")
    assert_clean(b)
    wait_until(lambda: user.status()["health"]["state"] == "healthy", "a run that doesn't miss b")

    # The syncer's place is enough to learn of the others.
    user.laptop.run("rm -r reef/.atoll")
    others = user.atoll("down reef --site ssh://a", 2).rpartition("this command: ")[2]
    said = user.atoll(f"down reef --site ssh://a {others}")
    assert (
        "the model is in reef-model, and its checksums are verified" in said
        and "can't shut down ssh://" in said
    )
    assert user.has_learned()
    assert_nothing_is_left(user)
    assert a.run("cat .ssh/authorized_keys") == keys


def test_sites_of_two_nodes_end_at_the_cost_limit_with_the_laptop_off(user: User) -> None:
    b, c, login = (user.lab[name] for name in ("b", "c", "login"))
    for one, other in ((b, "c"), (c, "b")):  # the nodes of a site talk to each other
        one.root(f"iptables -I INPUT -s {ip_of(other)} -j ACCEPT")
    text = HEAD.replace("python", "torchrun") + '[syncer]\non = "ssh://a"\n'
    text += site("boxes", "ssh://b,c", 'folder = "scratch"')
    text += site("cluster", "slurm://login/gpu", "nodes = 2", "price_per_hour = 3600")
    user.after("up, two nodes each", lambda: user.up(text), "boxes", "cluster")
    assert "processes: 2" in user.atoll("logs reef cluster")
    user.after("a trainer of two is killed", lambda: c.root(KILL_TRAINER), "boxes")

    login.run("scancel --user=u")
    wait_until(lambda: not login.run("squeue -h"), "a cancelled job that stays away")
    spent = user.status()["cost"]
    assert spent > 1
    user.up(f"{text}[service]\nmax_cost = {spent + 20}\n")
    user.laptop.set_online(False)
    for name in ("a", "b", "c", "node1", "node2"):
        has_ended = user.lab[name].attempt
        wait_until(lambda ask=has_ended: ask("pgrep -u u 'atoll|python'").returncode, name)
    wait_until(lambda: not login.run("squeue -h"), "the job's end")
    user.laptop.set_online(True)
    assert "reached max_cost" in user.atoll("logs reef syncer")
    assert user.atoll("logs reef").count(" over") == 3
    assert "nothing was trained" in user.atoll("up reef.toml", 4)
    user.atoll("down reef --out model")
    assert user.has_learned("model")
    assert_nothing_is_left(user)
    assert not b.run("ls scratch")


def test_ctrl_c_only_detaches_and_a_site_without_its_syncer_ends(user: User) -> None:
    text = f"{HEAD}max_alone_s = 10\n{site('a', 'ssh://a')}{site('b', 'ssh://b')}"
    user.laptop.write("reef/reef.toml", text)
    command = user.laptop.command(f"{ACTIVATE}; . secrets.sh; cd reef; exec atoll up reef.toml")
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert any("b has joined" in line for line in process.stderr)
        assert "run 'reef'" in user.atoll("watch reef --once")
        user.laptop.run("pkill -INT -x atoll")
        assert "continues at the other sites" in process.stderr.read()
    assert_clean(user.laptop)
    merged = user.status()["merged"]
    wait_until(lambda: user.status()["merged"] > merged, "more merges")

    user.lab["a"].set_online(False)
    wait_until(lambda: user.lab["b"].attempt("pgrep -u u -f '[a]toll part'").returncode, "b's end")
    user.lab["a"].set_online(True)
    assert "hasn't answered for max_alone_s = 10" in user.atoll("logs reef b")
    assert "already exists" in user.atoll("down reef --out train.py", 2)
    assert "can't write" in user.atoll("down reef --out /etc/model", 1)
    assert "stopped" in user.atoll("logs reef"), "nothing was deleted"
    user.atoll("down reef --discard")
    assert_nothing_is_left(user)


def test_machines_that_reboot_come_back_with_cron_and_with_systemd(user: User) -> None:
    a, b = user.lab["a"], user.lab["b"]
    a.run("printf '# mine\\n\\n0 0 1 1 * true\\n' | crontab -")
    own_lines = a.run("crontab -l")
    a.root("cron")
    b.root("mkdir -p /var/lib/systemd/linger /run/systemd/system; touch /var/lib/systemd/linger/u")

    def reboot() -> None:
        for machine in (a, b):
            machine.root("pkill -KILL -u u; pkill -KILL cron || true")
        a.root("sleep 1; rm -f /run/crond.*; cron")
        b.root(START_SYSTEMD)

    try:
        user.up(HEAD + site("a", "ssh://a") + site("b", "ssh://b"))
        user.after("both machines reboot", reboot, "a", "b")
        wait_until(lambda: user.status()["merged_steps"] > 120, "training beyond the new warm-up")
        assert re.search(r"reef \w+ 0% .*syncer", user.atoll("ls"))
        assert "incomplete" in user.atoll("down reef --only-stop")
        assert re.search(r"reef incomplete 0% nothing", user.atoll("ls"))
        user.atoll("down reef")
    finally:
        a.root("pkill cron || true")
        b.root("pkill -KILL systemd || true; rm -rf /var/lib/systemd/linger")
    assert user.has_learned() and a.run("crontab -l") == own_lines
    assert_nothing_is_left(user)


def test_a_days_work_with_a_trainer_and_a_wiped_disk(user: User) -> None:
    def up(options: str, steps: int, patience: int, code: int = 0, rate: float = 0.02) -> str:
        sites = f"--setup '{ACTIVATE}' --site ssh://a --site ssh://b"
        arguments = f"--max_steps {steps} --patience {patience} --output_dir out"
        arguments += f" --learning_rate {rate}"
        return user.atoll(f"up {sites} {options} -- python train.py {arguments}", code)

    trainer = (Path(__file__).parents[1] / "launcher/stops_early.py").read_text()
    user.laptop.write("reef/train.py", trainer.replace("self.layers(rows)", "self.layer(rows)"))
    assert "object has no attribute 'layer'" in up("", 100_000, patience=2, code=2)
    user.laptop.write("reef/train.py", trainer)
    assert "loops have ended by themselves" in up("", 100_000, patience=2)

    user.atoll("down reef")
    home = user.laptop.path("/home/u/reef")
    assert "joined run" in (home / "reef-output/b.log").read_text()
    for site_folder in (home / "reef-output/a", home / "reef-output/b"):
        paths = site_folder.glob("out/checkpoint-*/trainer_state.json")
        last = max((json.loads(path.read_text()) for path in paths), key=itemgetter("global_step"))
        assert (site_folder / last["best_model_checkpoint"] / "model.safetensors").exists()

    # A second experiment, in whose middle the syncer's machine comes back with an empty disk.
    up("--detach", 3000, patience=0)
    wait_until(lambda: user.status()["merged_steps"] > 1500, "half of the run")
    user.lab["a"].root("pkill -KILL -u u; sleep 1; rm -rf /home/u/.atoll")
    said = up("--continue --rescue", 3000, patience=0, rate=0)  # it mustn't learn the task again
    assert 25 < int(said.partition("continues from reef-rescued, at ")[2].partition("%")[0]) < 100
    assert "it has reached its full length" in said

    user.lab["a"].root("rm -rf /home/u/.atoll")
    assert "using the copy that b saved" in user.atoll("down reef")
    layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
    weights = load_file(home / "reef-model-2/model.safetensors")
    torch.nn.ModuleDict({"layers": layers}).load_state_dict(weights)
    rows = torch.randn(256, 8)
    assert (layers(rows) - 2 * rows).square().mean() < 0.01  # at first it is over 4
    assert_nothing_is_left(user)


def test_syncer_in_a_slurm_job_and_an_ssh_site_meet_in_a_bucket(user: User) -> None:
    user.runs_in_a_bucket(f'[syncer]\non = "slurm://login/gpu"\n{site("b", "ssh://b")}', "b")
    user.brings_it_home_from_the_bucket()
    assert_nothing_is_left(user)


def test_sites_connect_through_the_laptop_also_after_it_has_slept(user: User) -> None:
    def sleep() -> None:
        user.laptop.set_online(False)
        wait_until(lambda: len(user.status()["missing"]) == 2, "that both sites are cut off")
        time.sleep(30)  # until their SSH servers have given up
        user.laptop.set_online(True)

    def are_merged() -> bool:
        return all(user.learner(name).get("in_model", 0) > before[name] for name in before)

    apart = [user.lab[name] for name in ("c", "login")]
    for machine in apart:
        machine.root(f"ip route replace blackhole {ip_of('a')}")
    try:
        text = HEAD + '[syncer]\non = "ssh://a"\n' + site("c", "ssh://c")
        text += site("cluster", "slurm://login/gpu")
        user.after("up through the laptop", lambda: user.up(text), "c", "cluster")
        sleep()
        before = {name: user.learner(name).get("in_model", 0) for name in ("c", "cluster")}
        wait_until(are_merged, "their return")
        user.atoll("down reef")
    finally:
        for machine in apart:
            machine.root(f"ip route del blackhole {ip_of('a')}")
    assert user.has_learned()
    assert_nothing_is_left(user)


NO_TORCH = "command = 'python3 train.py'\nsetup = 'true'"


@pytest.mark.parametrize(
    ("second", "says"),
    [
        (site("x", "ssh://nowhere"), "x (ssh://nowhere): can't log in to nowhere (ssh: Could not"),
        (site("x", "ssh://root@b"), "make `ssh root@b` work without a password"),
        (site("x", "slurm://b/gpu"), "x (slurm://b/gpu): there is no Slurm there"),
        (site("x", "slurm://login/cpu"), "Slurm refuses x (sbatch: error: invalid partition"),
        (site("x", "slurm://login/gpu", "gpus = 8"), "correct the partition, nodes, gpus"),
        (site("x", "ssh://b", "gpus = 8"), "x (ssh://b): 8 GPUs are needed for x, but it has 0"),
        (site("x", "ssh://b", NO_TORCH), "x (ssh://b): /usr/bin/python3 has no torch"),
        (site("x", "ssh://b", "setup = 'ls oops'"), "| ls: cannot access 'oops'"),
        (site("x", "ssh://b", "command = 'trian'"), "x (ssh://b): there is no command trian"),
    ],
    ids=lambda each: "" if each.startswith("\n") else each[-30:],
)
def test_bad_input_names_the_site_and_leaves_nothing(user: User, second: str, says: str) -> None:
    assert says in user.up(HEAD + site("a", "ssh://a") + second, 2)
    assert_nothing_is_left(user)
