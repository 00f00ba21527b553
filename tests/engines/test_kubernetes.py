"""`atoll up` on a real Kubernetes with two nodes. Its pods don't run as root."""

from __future__ import annotations

import pytest

from engines.user import HEAD, TOKEN, User, assert_clean, lab, needs, site
from lab import IMAGE, KUBERNETES, Lab, Machine, pod_options, wait_until

__all__ = ["lab"]  # a fixture
pytestmark = needs(KUBERNETES)
ON = "k8s://lab/default"
FILE = f'{HEAD}image = "{IMAGE}"\nenv.OMP_NUM_THREADS = "1"\n'


@pytest.fixture(scope="module")
def cluster(lab: Lab) -> Lab:
    lab.kubernetes(2)
    return lab


@pytest.fixture
def user(cluster: Lab) -> User:
    made = User(cluster, "k8s")

    def syncer() -> tuple[Machine, str]:
        found = made.laptop.run(f"kubectl get pods {of('syncer')} -o jsonpath={{..podIP}}")
        return cluster["head"], (found.split() or ["127.0.0.1"])[-1]

    made.syncer = syncer
    return made


def of(name: str) -> str:
    return f"-l atoll/part={name} --field-selector=status.phase=Running --sort-by=.status.startTime"


def assert_nothing_is_left(user: User) -> None:
    assert not user.laptop.run("kubectl get all,secrets,pvc -l atoll/run -o name")
    assert_clean(user.laptop)
    assert not user.laptop.path("/home/u/reef/.atoll/runs/reef").exists()


@pytest.mark.parametrize(
    ("table", "says"),
    [
        (site("x", "k8s://other"), "x (k8s://other): `kubectl get` failed"),
        (site("x", "k8s://lab/nowhere"), 'namespaces "nowhere" not found'),
        (site("x", ON, "gpus = 8"), "x needs 1 x gpus = 8, but the nodes have 0"),
        (site("x", ON, "options.volumez = []"), "volumez"),
        (site("x", ON, 'image = "lab.test/missing"'), "correct its `image`"),
    ],
    ids=["context", "namespace", "gpus", "option", "image"],
)
def test_bad_input_names_the_site_and_leaves_nothing(user: User, table: str, says: str) -> None:
    store = 'at = "/shared/store"\n'  # the one volume is for the other test
    assert says in user.up(FILE + store + table, 2)
    assert_nothing_is_left(user)


def test_run_heals_after_lost_pods_and_a_lost_node(user: User) -> None:
    kubectl = user.laptop.run
    text = FILE + site("Site_A", ON, pod_options())
    user.after("up", lambda: user.up(text), "Site_A")
    assert f"token: {len(TOKEN)}" in user.atoll("logs reef Site_A")
    assert TOKEN not in kubectl("kubectl get jobs,pods,services -o yaml; kubectl describe secrets")
    user.assert_no_leak(user.lab["node1"], user.lab["node2"])
    assert "is already up" in user.up(text)

    user.after(
        "a site's pod is deleted",
        lambda: kubectl("kubectl delete pod -l atoll/part=Site_A"),
        "Site_A",
    )
    user.after(
        "the syncer's pod is deleted", lambda: kubectl("kubectl delete pod -l atoll/part=syncer")
    )
    other_version = "setup = 'atoll() { echo atoll 0.0.1; }'"
    said = user.up(text + site("old", ON, other_version, pod_options()), 2)
    assert "old (k8s://lab/default): this machine has atoll 0.0.1" in said
    text += site("pair", ON, "nodes = 2", 'command = "torchrun train.py"', pod_options())
    user.after("a site of two pods is added", lambda: user.up(text), "pair")
    assert "processes: 2" in user.atoll("logs reef pair")

    node = kubectl(f"kubectl get pods {of('syncer')} -o jsonpath={{..nodeName}}")
    user.after("the syncer's node is lost", user.lab[node].switch_off)
    wait_until(lambda: user.learner("Site_A").get("merged_in"), "the first site")

    user.laptop.run("rm -r reef/.atoll")
    assert "verified" in user.atoll("down reef.toml")
    assert user.has_learned()
    assert_nothing_is_left(user)


def test_run_in_a_bucket_needs_no_volume(user: User) -> None:
    user.runs_in_a_bucket(f'image = "{IMAGE}"\n{site("one", ON, pod_options())}', "one")
    assert not user.laptop.run("kubectl get pvc -o name")
    user.brings_it_home_from_the_bucket()
    assert_nothing_is_left(user)
