"""`atoll up` on a real Ray cluster, whose nodes are separate machines, through Ray's client."""

from __future__ import annotations

import pytest

from engines.user import HEAD, TOKEN, User, lab, needs, site
from lab import Lab, Machine

__all__ = ["lab"]  # a fixture
pytestmark = needs()
ON = "ray://head"
TRAINER = "-u u -f '[p]ython3? (-u )?train.py'"


@pytest.fixture(scope="module")
def cluster(lab: Lab) -> Lab:
    pytest.importorskip("grpc", reason="needs the extra 'ray'")
    for name in ("head", "node1", "node2"):
        lab.ray(name)
    return lab


@pytest.fixture
def user(cluster: Lab) -> User:
    made = User(cluster, "ray")
    made.laptop.run("echo export RAY_AUTH_MODE=token >>secrets.sh")
    made.syncer = lambda: (cluster["head"], "127.0.0.1")
    return made


def machines(lab: Lab) -> list[Machine]:
    return [each for each in lab.machines.values() if each.is_on]


def running(lab: Lab, what: str) -> list[Machine]:
    return [each for each in machines(lab) if not each.attempt(f"pgrep {what}").returncode]


def assert_nothing_is_left(user: User) -> None:
    for machine in machines(user.lab):
        assert not machine.attempt("ls -d .atoll; pgrep -af '[s]tart.sh|[t]rain.py'").stdout
    assert "there is no run" in user.atoll(f"logs reef --site {ON}", 2)


@pytest.mark.parametrize(
    ("table", "says"),
    [
        (site("x", "ray://nowhere"), "x (ray://nowhere): can't use the Ray cluster"),
        (site("x", ON, "gpus = 8"), "x needs 1 x {'CPU': 1.0, 'GPU': 8}, but 0 nodes have that"),
    ],
    ids=["host", "gpus"],
)
def test_bad_input_names_the_site(user: User, table: str, says: str) -> None:
    assert says in user.up(HEAD + table, 2)
    assert not user.laptop.path("/home/u/reef/.atoll").exists()


def test_run_heals_after_kills_and_a_lost_node(user: User) -> None:
    lab, text = user.lab, HEAD + site("one", ON, "options.CPU = 0.5")
    user.after("up", lambda: user.up(text), "one")
    assert f"token: {len(TOKEN)}" in user.atoll("logs reef one")
    user.assert_no_leak(*machines(lab))
    (node,) = running(lab, TRAINER)
    user.after("a trainer is killed", lambda: node.root(f"pkill -KILL {TRAINER}"), "one")
    user.after("the syncer is killed", lambda: lab["head"].root("pkill -KILL -f '[a]toll syncer'"))
    user.after("a site's node is lost", node.switch_off, "one")

    lab.ray("node3")
    text += site("pair", ON, "nodes = 2", 'command = "torchrun train.py"', "options.CPU = 0.5")
    user.after("a site of two nodes is added", lambda: user.up(text), "pair")
    assert "processes: 2" in user.atoll("logs reef pair")
    user.laptop.run("rm -r reef/.atoll")
    lab["node3"].run("mkdir -p .atoll/reef/pair/work && echo 1 >.atoll/reef/pair/work/result")
    said = user.atoll(f"down reef --site {ON}")
    assert "verified" in said and "left work/result" in said
    assert lab["node3"].run("cat reef-pair-*/work/result").strip() == "1"
    assert user.has_learned()
    assert_nothing_is_left(user)


def test_mergers_run_on_the_cluster_and_get_the_keys_of_the_bucket(user: User) -> None:
    user.runs_in_a_bucket(f'[service]\nray = "auto"\n{site("one", ON)}', "one")
    assert "started a merger on each of the" in user.atoll("logs reef syncer")
    user.brings_it_home_from_the_bucket()
    assert_nothing_is_left(user)
