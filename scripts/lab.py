"""Test machines on one Linux host, with real SSH, Slurm, Kubernetes and Ray. It needs root.

    python scripts/lab.py     # installs their software into build/lab, or $ATOLL_LAB

Each machine has its own network, processes, host name and disk (`lab_machine.sh`). They share a
switch that has no route out. Nothing is installed on the host, and its kernel settings are
read-only inside. A machine ends with the process that started it. All of them see this Python
environment, which the user `u` gets with the setup command `ACTIVATE`.
"""

from __future__ import annotations

import ctypes
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).resolve().parent.parent
HOME = Path(os.environ.get("ATOLL_LAB", ROOT / "build" / "lab"))
DEBIAN, KUBERNETES, SKY = HOME / "debian", HOME / "kubernetes", HOME / "sky"
PACKAGES = (
    "openssh-server,openssh-client,slurm-wlm,containerd,runc,containernetworking-plugins,iptables,"
    "iproute2,procps,busybox-static,python3,libsqlite3-0,libffi8,libreadline8,libncursesw6,"
    "openssl,ca-certificates,cron,systemd"
)
_PACKAGES = [each for each in sys.path if each.endswith("-packages") and Path(each).is_dir()]
_PROGRAMS = str(Path(sys.executable).with_name("weed").resolve().parent)
SHARED = sorted(
    {str(ROOT), _PROGRAMS, str(HOME), sys.prefix, sys.base_prefix, *_PACKAGES}
    - {"/usr", "/usr/bin"}
)
"""The host's folders that every machine can read."""
ACTIVATE = f"export PATH={Path(sys.executable).parent}:$PATH"
NAMES = ("laptop", "a", "b", "c", "login", "node1", "node2", "node3", "head", "bucket")
LIMIT_S = 900.0
T = TypeVar("T")


def ip_of(name: str) -> str:
    """The address of a machine."""
    return f"10.77.0.{10 + NAMES.index(name)}"


def why_not(*needs: Path) -> str:
    """Why the machines can't be used here; empty if they can."""
    if sys.platform != "linux" or os.geteuid():
        return "test machines need Linux and root"
    missing = [each.name for each in (DEBIAN, *needs) if not (each / "ready").exists()]
    return f"{', '.join(missing)} isn't installed: run `make test-engines`" if missing else ""


def wait_until(what: Callable[..., T], about: str) -> T:
    """Wait until `what` returns something true, and return that."""
    until_s = time.monotonic() + LIMIT_S
    while not (found := what()):
        if time.monotonic() > until_s:
            raise TimeoutError(about)
        time.sleep(0.3)
    return found


class Machine:
    """One machine. `home` names a /home that it shares with other machines."""

    def __init__(self, lab: Lab, name: str, home: str = "") -> None:
        self.name, self.ip, self._lab = name, ip_of(name), lab
        self._cgroup = lab.cgroup / name
        self._cgroup.mkdir()
        disk, homes = lab.folder / name, lab.folder / f"home-{home or name}"
        command = ["unshare", "--mount", "--uts", "--ipc", "--net", "--cgroup", "--pid"]
        command += ["--kill-child", "bash", str(ROOT / "scripts" / "lab_machine.sh"), name]
        command += [*map(str, (DEBIAN, disk, homes, lab.folder / "shared")), *SHARED]
        self._process = subprocess.Popen(
            self._in_cgroup(command), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == b"ready\n", f"{name} hasn't started"
        self._pid = subprocess.getoutput(f"pgrep -P {self._process.pid}")
        lab.switch(
            f"ip link add {name}-port up master switch type veth peer eth0 netns {self._pid}"
        )
        self.path("/etc/hosts").write_text(
            "127.0.0.1 localhost\n" + "".join(f"{ip_of(each)} {each}\n" for each in NAMES)
        )
        self.root(
            f"""ip link set lo up; ip link set eth0 up; ip address add {self.ip}/24 dev eth0
            ip route add default via 10.77.0.1
            useradd --uid 1000 --shell /bin/bash --password '*' u; chmod 755 /root
            install -d -o u -g u -m 700 /home/u /home/u/.ssh"""
        )

    def _in_cgroup(self, command: list[str]) -> list[str]:
        return ["sh", "-c", 'echo $$ >"$0/cgroup.procs"; exec "$@"', str(self._cgroup), *command]

    def path(self, path: str) -> Path:
        """A path on this machine, as the host sees it."""
        return Path(f"/proc/{self._pid}/root") / path.lstrip("/")

    def command(self, code: str, user: str = "u") -> list[str]:
        """The command that runs Bash code here."""
        home = "/root" if user == "root" else f"/home/{user}"
        path = f"{KUBERNETES}/bin:/usr/sbin:/usr/bin"
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "env", "-i"]
        variables = [f"HOME={home}", f"USER={user}", f"PATH={path}", "LANG=C.UTF-8"]
        shell = ["OMP_NUM_THREADS=1", "bash", "-ec", f"cd; {code}"]
        return self._in_cgroup(["nsenter", "--all", "-t", self._pid, *become, *variables, *shell])

    def attempt(self, code: str, user: str = "u") -> subprocess.CompletedProcess[str]:
        """Run Bash code, which may fail."""
        command = self.command(code, user)
        return subprocess.run(
            command, input="", capture_output=True, text=True, timeout=LIMIT_S, check=False
        )

    def run(self, code: str, user: str = "u") -> str:
        """Run Bash code, and return its output."""
        done = self.attempt(code, user)
        assert not done.returncode, f"on {self.name}: {code}\n{done.stdout}{done.stderr}"
        return done.stdout

    def root(self, code: str) -> str:
        """Run Bash code as root."""
        return self.run(code, "root")

    def serve(self, command: str, user: str = "root") -> None:
        """Start a server. Its log is in /tmp."""
        self.run(f"setsid {command} >/tmp/{Path(command.split()[0]).name}.log 2>&1 &", user)

    def write(self, path: str, text: str) -> None:
        """Write a file that `u` owns."""
        self.run(f"mkdir -p $(dirname {path}); printf %s {shlex.quote(text)} >{path}")

    def in_network(self, function: Callable[[], T]) -> T:
        """Call a function with this machine's network."""

        def call() -> T:
            with Path(f"/proc/{self._pid}/ns/net").open() as network:
                assert not ctypes.CDLL(None).setns(network.fileno(), 0)
            return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(call).result()

    def set_online(self, is_online: bool) -> None:
        """Plug its cable in or out."""
        self._lab.switch(f"ip link set {self.name}-port {'up' if is_online else 'down'}")

    @property
    def is_on(self) -> bool:
        """Whether it hasn't been switched off."""
        return self._process.returncode is None

    def switch_off(self) -> None:
        """Pull its plug."""
        if self.is_on:
            self.set_online(False)  # so that no connection is closed politely
            with self._process:
                self._process.kill()


class Lab:
    """A switch, and the machines on it."""

    def __init__(self, folder: Path, cgroup: Path, switch_pid: int) -> None:
        self.folder, self.cgroup, self._switch_pid = folder, cgroup, switch_pid
        self.machines: dict[str, Machine] = {}
        (folder / "shared").mkdir()
        (folder / "shared").chmod(0o1777)
        self.switch("ip link add switch up type bridge; ip address add 10.77.0.1/24 dev switch")

    def switch(self, code: str) -> None:
        """Run shell code in the switch's network."""
        subprocess.run(
            ["nsenter", "-n", "-t", str(self._switch_pid), "sh", "-ec", code], check=True
        )

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def add(self, name: str, home: str = "") -> Machine:
        """Start a machine."""
        self.machines[name] = Machine(self, name, home)
        return self.machines[name]

    def laptop(self) -> Machine:
        """The user's machine, with the key that `sshd` lets in."""
        if "laptop" not in self.machines:
            self.add("laptop").run(
                """ssh-keygen -qN '' -t ed25519 -f .ssh/id_ed25519; cp .ssh/id_ed25519.pub /shared
                echo StrictHostKeyChecking accept-new >.ssh/config"""
            )
        return self["laptop"]

    def sshd(self, name: str, home: str = "") -> Machine:
        """A machine on which only SSH is open."""
        self.laptop()
        machine = self.add(name, home)
        machine.run("cat /shared/id_ed25519.pub >>.ssh/authorized_keys")
        machine.root(
            """rm /etc/ssh/ssh_host_*; ssh-keygen -qN '' -t ed25519 -f /etc/ssh/ssh_host_ed25519_key
            mkdir /run/sshd; /usr/sbin/sshd -E /tmp/sshd.log
            iptables -A INPUT -i eth0 -p tcp --syn ! --dport 22 -j REJECT"""
        )
        return machine

    def slurm(self) -> None:
        """A cluster with the partition `gpu`. Its two nodes only reach each other and `login`."""
        login = self.sshd("login", "cluster")
        login.root("iptables -F")
        login.run(
            "ssh-keygen -qN '' -t ed25519 -f .ssh/id_ed25519; cat .ssh/*.pub >>.ssh/authorized_keys"
        )
        nodes = [self.add(name, "cluster") for name in ("node1", "node2")]
        for machine in (login, *nodes):
            machine.path("/etc/slurm/slurm.conf").write_text(SLURM)
            machine.path("/etc/slurm/cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused
        login.root("slurmctld")
        for node in nodes:
            node.root(
                "".join(f"ip route add unreachable {ip_of(each)}; " for each in "abc") + "slurmd"
            )
        wait_until(lambda: login.attempt("sinfo -ho '%D %T'").stdout == "2 idle\n", "Slurm")

    def kubernetes(self, num_nodes: int) -> None:
        """A cluster with the context `lab`, whose image `IMAGE` has only mount points."""
        laptop, head = self.laptop(), self.add("head")
        head.root(CONTROL.format(ip=head.ip))
        laptop.run("mkdir .kube; cp /shared/kube/config .kube")
        files = "--tls-cert-file=/shared/kube/crt --tls-private-key-file=/shared/kube/key"
        config = "--kubeconfig=/shared/kube/config"
        head.serve("etcd --data-dir /run/etcd --unsafe-no-fsync")
        head.serve(
            f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 {files} "
            "--service-account-issuer=lab "
            "--token-auth-file=/shared/kube/tokens --service-cluster-ip-range=10.96.0.0/24 "
            "--service-account-key-file=/shared/kube/key --authorization-mode=RBAC "
            "--service-account-signing-key-file=/shared/kube/key "
            "--kubelet-preferred-address-types=InternalIP"
        )
        wait_until(lambda: not laptop.attempt("kubectl get --raw /readyz").returncode, "the API")
        head.serve(f"kube-controller-manager {config} --leader-elect=false")
        head.serve(f"kube-scheduler {config} --leader-elect=false")
        head.serve("coredns -conf /shared/kube/Corefile")
        nodes = [self.add(f"node{number}") for number in range(1, num_nodes + 1)]
        for machine in (head, *nodes):
            for other in (each for each in nodes if each is not machine):
                machine.root(f"ip route add 10.88.{other.name[-1]}.0/24 via {other.ip}")
        for node in nodes:
            node.root(NODE.format(number=node.name[-1], dns=head.ip, image=IMAGE))
            node.serve(f"kubelet {config} --config=/etc/kubelet.yaml --root-dir=/disk/kubelet")
            node.serve(f"kube-proxy {config} --conntrack-max-per-core=0 --oom-score-adj=0")
        ready = "kubectl get serviceaccount default; kubectl wait --for=condition=Ready "
        ready += " ".join(f"node/{each.name}" for each in nodes)
        wait_until(lambda: not laptop.attempt(ready).returncode, "the nodes")
        laptop.write("volume.json", json.dumps(VOLUME))
        laptop.run("mkdir -m 777 /shared/volume; kubectl apply -f volume.json")

    def bucket(self) -> list[str]:
        """Serve s3://runs. Returns the variables for it, which `secrets.sh` on the laptop sets."""
        machine = self.add("bucket")
        for number in "123":  # to the pods
            machine.root(f"ip route add 10.88.{number}.0/24 via {ip_of(f'node{number}')}")
        machine.write("serve.py", BUCKET.format(scripts=str(ROOT / "scripts"), host=machine.ip))
        machine.serve(f"{sys.executable} serve.py", "u")
        keys = wait_until(lambda: machine.attempt("cat keys").stdout, "the bucket")
        self.laptop().run(f"echo {shlex.quote(keys)} >>secrets.sh")
        return [line.split()[1].partition("=")[0] for line in keys.splitlines()]

    def ray(self, name: str) -> Machine:
        """Add a node to a Ray cluster. The first has to be `head`, which has no CPUs."""
        machine = self.add(name)
        for each in (machine, self.laptop()):
            each.run("umask 077; mkdir -p .ray; echo for-tests-only >.ray/auth_token")
        head = "--head --num-cpus=0 --include-dashboard=false --ray-client-server-port=10001"
        role = head if name == "head" else f"--address={ip_of('head')}:6379 --num-cpus=1"
        slow = "RAY_raylet_start_wait_time_s=600 RAY_worker_register_timeout_seconds=600"
        slow += " RAY_CLIENT_SERVER_CHECK_CHANNEL_TIMEOUT_S=600 TIMEOUT_FOR_SPECIFIC_SERVER_S=600"
        start = f"ray start {role} --node-ip-address={machine.ip} --object-store-memory=90000000"
        for _ in range(3):  # on busy cores, its agents may take longer than Ray waits for them
            done = machine.attempt(
                f"{ACTIVATE}; {slow} {start} --disable-usage-stats >ray.log 2>&1"
            )
            if not done.returncode:
                return machine
            machine.attempt(f"{ACTIVATE}; ray stop --force")
        raise AssertionError(machine.run("cat ray.log"))


@contextmanager
def lab() -> Iterator[Lab]:
    """An empty lab. Afterwards nothing is left of it."""
    cgroups = subprocess.getoutput("findmnt -n -t cgroup2 -o TARGET").split()[0]
    switch = ["unshare", "--net", "sh", "-c", "echo; cat"]
    with (
        tempfile.TemporaryDirectory(prefix="atoll-lab-") as folder,
        subprocess.Popen(switch, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process,
    ):
        assert process.stdout is not None and process.stdout.readline()
        (cgroup := Path(cgroups, Path(folder).name)).mkdir()
        made = Lab(Path(folder), cgroup, process.pid)
        try:
            yield made
        finally:
            for machine in made.machines.values():
                machine.switch_off()
            events = cgroup / "cgroup.events"
            wait_until(lambda: "populated 0" in events.read_text(), "the machines to end")
            for each, _, _ in os.walk(cgroup, topdown=False):
                with suppress(OSError):
                    Path(each).rmdir()


SLURM = """\
ClusterName=lab
SlurmctldHost=login
SlurmUser=root
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
AuthInfo=cred_expire=5
SchedulerParameters=batch_sched_delay=0,sched_interval=2
GresTypes=gpu
ReturnToService=2
NodeName=node[1-2] CPUs=2
PartitionName=gpu Nodes=ALL Default=YES
"""
BUCKET = """\
import os, pathlib, signal, sys
sys.path.append({scripts!r})
from s3_server import s3_server
with s3_server(pathlib.Path("s3").absolute(), host={host!r}):
    keys = [f"export {{name}}={{os.environ[name]}}" for name in os.environ if name[:4] == "AWS_"]
    pathlib.Path("keys").write_text("\\n".join(keys))
    signal.pause()
"""
IMAGE = "lab.test/empty:1"
CONTROL = """\
mkdir /shared/kube; cd /shared/kube; export KUBECONFIG=config
openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=lab \
    -addext subjectAltName=IP:{ip} 2>/dev/null
echo "$(openssl rand -hex 16),admin,1,system:masters" >tokens
kubectl config set-cluster lab --server=https://{ip}:6443 --certificate-authority=crt --embed-certs
kubectl config set-credentials admin --token="$(cut -d, -f1 tokens)"
kubectl config set-context lab --cluster=lab --user=admin
kubectl config use-context lab
chmod 644 config
echo '.:53 {{
  kubernetes cluster.local {{
    kubeconfig /shared/kube/config lab
  }}
}}' >Corefile
"""
NODE = """\
mkdir -p /etc/cni/net.d /etc/containerd /run/image/files/tmp; cd /run/image
echo '{{"cniVersion": "0.4.0", "name": "pods", "plugins": [{{"type": "bridge", "isGateway": true,
  "ipam": {{"type": "host-local", "subnet": "10.88.{number}.0/24",
           "routes": [{{"dst": "0.0.0.0/0"}}]}}
}}]}}' >/etc/cni/net.d/pods.conflist
echo 'version = 2
root = "/disk/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image}"
restrict_oom_score_adj = true
disable_cgroup = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"' >/etc/containerd/config.toml
echo 'apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {{KubeletInUserNamespace: true}}
failSwapOn: false
oomScoreAdj: 0
cgroupsPerQOS: false
enforceNodeAllocatable: []
localStorageCapacityIsolation: false
evictionHard: {{memory.available: 1Mi}}
imageGCHighThresholdPercent: 100
clusterDNS: [{dns}]
clusterDomain: cluster.local
authorization: {{mode: AlwaysAllow}}
authentication: {{anonymous: {{enabled: true}}, webhook: {{enabled: false}}}}' >/etc/kubelet.yaml

cp /bin/busybox files; chmod 1777 files/tmp; mkdir files/etc; cp /etc/passwd files/etc
for each in bin lib lib64; do ln -s usr/$each files/$each; done
tar -C files -cf layer.tar .
echo '{{"architecture": "'$(dpkg --print-architecture)'", "os": "linux",
  "config": {{"User": "1000", "Cmd": ["/busybox", "sleep", "inf"], "Env": ["PATH=/usr/bin"]}},
  "rootfs": {{"type": "layers",
    "diff_ids": ["sha256:'$(sha256sum <layer.tar | cut -c-64)'"]}}}}' >config
echo '[{{"Config": "config", "RepoTags": ["{image}"], "Layers": ["layer.tar"]}}]' >manifest.json
setsid containerd >/tmp/containerd.log 2>&1 &
until ctr version >/dev/null 2>&1; do sleep 0.2; done
tar -c manifest.json config layer.tar | ctr -n k8s.io images import -
"""
VOLUME = {
    "apiVersion": "v1",
    "kind": "List",
    "items": [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {
                "name": "shared",
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
            "provisioner": "kubernetes.io/no-provisioner",
        },
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": "shared"},
            "spec": {
                "storageClassName": "shared",
                "capacity": {"storage": "100Gi"},
                "accessModes": ["ReadWriteOnce"],
                "hostPath": {"path": "/shared/volume"},
            },
        },
    ],
}


def pod_options() -> str:
    """The `options` of a site that fill `IMAGE` with the node's programs and this Python."""
    paths = list(enumerate(["/usr", "/etc/ssl", *SHARED]))  # the S3 client needs certificates
    volumes = ", ".join(f'{{ name = "v{n}", hostPath.path = "{each}" }}' for n, each in paths)
    mounts = ", ".join(f'{{ name = "v{n}", mountPath = "{each}" }}' for n, each in paths)
    return f"options.volumes = [{volumes}]\noptions.container.volumeMounts = [{mounts}]"


def install() -> int:
    """Install what is missing. Kubernetes comes from conda-forge, and SkyPilot from PyPI."""
    packages = [f"kubernetes-{each}=1.34.3" for each in ("server", "node", "client")]
    packages += ["etcd", "coredns"]
    steps: dict[Path, list[list[str | Path]]] = {
        DEBIAN: [["debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", DEBIAN]],
        KUBERNETES: [
            ["micromamba", "create", "-qy", "-p", KUBERNETES, "-c", "conda-forge", *packages]
        ],
        SKY: [
            [sys.executable, "-m", "venv", SKY],
            [SKY / "bin" / "pip", "install", "--quiet", "skypilot==0.14.1"],
        ],
    }
    if os.geteuid():
        sys.exit("test machines need root")
    if not shutil.which("debootstrap"):
        subprocess.run(
            "apt-get -qq update && apt-get -qq install debootstrap iproute2", shell=True, check=True
        )
    for folder, commands in steps.items():
        if folder == KUBERNETES and not shutil.which("micromamba"):
            print("Kubernetes is left out: install micromamba (https://mamba.readthedocs.io)")
        elif not (folder / "ready").exists():
            print(f"installing {folder}", flush=True)
            shutil.rmtree(folder, ignore_errors=True)
            HOME.mkdir(parents=True, exist_ok=True)
            for command in commands:
                subprocess.run(
                    [str(each) for each in command], check=True, stdout=subprocess.DEVNULL
                )
            (folder / "ready").touch()
    return 0


if __name__ == "__main__":
    sys.exit(install())
