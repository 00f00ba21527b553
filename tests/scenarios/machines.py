"""Rented machines on this host: each has its own network, processes, home and SSH server.

    laptop ──┐
    a ───────┼── a router that drops packets when told to, and has no route out
    b ───────┘

The rented ones have only the trainer, in `~/env`. A folder of wheels stands in for their package
index. Everything ends with the process that has started it. This needs Linux and root.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import metadata
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement

from atoll.launcher.atoll_package import atoll_copy_for
from scenarios.ssh_boxes import SSHD, SSHD_CONFIG, new_key, require_sshd
from syncer.client import until

ROOT = Path(__file__).resolve().parents[2]
ACTIVATE = "source ~/env/bin/activate"
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
BOOT = f"""
    hostname "$(basename "$0")"
    mount --bind "$0/passwd" /etc/passwd; mount --bind "$0/../hosts" /etc/hosts
    mount --bind "$0/etc" /etc/ssh
    mount -t tmpfs run /run; mkdir /run/sshd
    {SSHD} -E "$0/sshd.log" -oUsePAM=no -oStrictModes=no -oPidFile=none
    echo booted; exec bash -c 'while read -r _; do :; done; :'
"""
NAMES = ("laptop", "a", "b", "c", "d", "e", "f", "bucket", "laptop2", "box-a", "box-b")


def address_of(name: str) -> str:
    return f"10.77.{NAMES.index(name)}.2"


class Machines:
    """A machine's home is `folder/NAME`. The laptop's user works in `work`."""

    def __init__(self, folder: Path, stack: ExitStack, trainer: tuple[str, ...]) -> None:
        self.folder, self.work, self._stack = folder, folder / "laptop" / "reef", stack
        self._trainer, self._key = trainer, new_key(folder / "key")
        self._running: dict[str, subprocess.Popen[str]] = {}
        hosts = "".join(f"{address_of(name)} {name}\n" for name in NAMES)
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        self._router = self._start("unshare", "--net", "sh", "-c", "echo booted; exec cat")
        self._route("echo 1 >/proc/sys/net/ipv4/ip_forward")
        self.variables: dict[str, str] = {}
        """What the user has exported."""
        self.use_laptop("laptop")

    def use_laptop(self, name: str) -> None:
        """Type the next commands at this laptop. A new one only has the SSH key."""
        self._laptop, self.work = name, self.folder / name / "reef"
        if name not in self._running:
            self.rent(name, has_trainer=False)
            self.work.mkdir()
            config = "StrictHostKeyChecking accept-new\nLogLevel ERROR\n"
            (self.work.parent / ".ssh/config").write_text(
                f"IdentityFile {self.folder}/key\n{config}"
            )

    def start_at(self, name: str, *words: str) -> subprocess.Popen[str]:
        """Start a program that ends with its machine."""
        return subprocess.Popen(self._inside(name, *words), text=True, stdout=subprocess.PIPE)

    def rent(self, name: str, has_trainer: bool = True, has_index: bool = True) -> None:
        home = self.folder / name
        for inner in (".ssh", "etc"):
            (home / inner).mkdir(parents=True)
        (home / ".ssh/authorized_keys").write_text(self._key)
        new_key(home / "etc/ssh_host_ed25519_key")
        variables = "OMP_NUM_THREADS=1 PIP_CONFIG_FILE=/dev/null"
        if has_trainer:
            _install(self._trainer, home / "env")
            variables += f" PIP_NO_INDEX=1 PIP_FIND_LINKS={_wheels()}" if has_index else ""
        (home / "etc/sshd_config").write_text(f"{SSHD_CONFIG}\nSetEnv {variables}\n")
        self.boot(name)

    def boot(self, name: str) -> None:
        """Start the machine whose disk is `folder/NAME`."""
        home, number = self.folder / name, NAMES.index(name)
        (home / "passwd").write_text(f"root:*:0:0::{home}:/bin/bash\nsshd:*:99:99::/:/bin/false\n")
        own = ("--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc")
        machine = self._running[name] = self._start("unshare", *own, "sh", "-ec", BOOT, str(home))
        self._route(
            f"ip link add v{number} type veth peer name eth0 netns {machine.pid}; "
            f"ip addr add 10.77.{number}.1/24 dev v{number}; ip link set v{number} up"
        )
        self.run(
            name,
            f"ip link set lo up; ip addr add {address_of(name)}/24 dev eth0; "
            f"ip link set eth0 up; ip route add default via 10.77.{number}.1",
        )

    def set_online(self, name: str, is_online: bool) -> None:
        """Without a network, no packet says goodbye."""
        verb = "del" if is_online else "add"
        for way in ("from", "to"):
            self._route(f"ip rule {verb} {way} {address_of(name)} blackhole")

    def keep_apart(self, one: str, other: str, are_apart: bool = True) -> None:
        verb = "add" if are_apart else "del"
        for source, target in ((one, other), (other, one)):
            self._route(
                f"ip rule {verb} from {address_of(source)} to {address_of(target)} blackhole"
            )

    def vanish(self, name: str) -> None:
        """Take a machine away. Its disk stays where it is, for `boot`."""
        self.set_online(name, False)
        self._route(f"ip link del v{NAMES.index(name)}")
        machine = self._running.pop(name)
        machine.kill()
        machine.wait()

    def run(self, name: str, code: str) -> str:
        return subprocess.check_output(self._inside(name, "bash", "-ec", code), text=True)

    def start_atoll(self, words: str, **options: Any) -> subprocess.Popen[str]:
        """Type a command at the laptop."""
        print(f"$ atoll {words}")
        command = self._inside(self._laptop, sys.executable, "-m", "atoll", *shlex.split(words))
        pipes: dict[str, Any] = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
        }
        return subprocess.Popen(command, text=True, **(pipes | options))

    def atoll(self, words: str, code: int = 0) -> str:
        """The same, to its end. Returns all that it has printed, on one line."""
        with self.start_atoll(words) as process:
            said = process.communicate()[0]
        print(said)
        assert process.returncode == code
        return " ".join(said.split())

    def assert_clean(self, *names: str) -> None:
        for name in names:
            until(lambda name=name: not self._processes_at(name), f"the last process at {name}", 30)
            assert not [*(self.folder / name).glob("**/.atoll")]
            assert (self.folder / name / ".ssh/authorized_keys").read_text() == self._key

    def _processes_at(self, name: str) -> str:
        return self.run(name, "grep -lsa '[a]toll\\|[c]at >' /proc/[0-9]*/cmdline || true")

    def _inside(self, name: str, *words: str) -> list[str]:
        pid, home = self._running[name].pid, self.folder / name
        first = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0]
        variables = [f"HOME={home}", f"PATH={PATH}", f"PYTHONPATH={ROOT / 'src'}", "COLUMNS=500"]
        folder = self.work if name == self._laptop and self.work.exists() else home
        variables += [f"{key}={value}" for key, value in self.variables.items()]
        enter = ["nsenter", "--target", first, "--net", "--mount", "--uts", "--pid"]
        return [*enter, "env", "-i", f"--chdir={folder}", *variables, *words]

    def _route(self, code: str) -> None:
        enter = ["nsenter", "--target", str(self._router.pid), "--net"]
        subprocess.run([*enter, "sh", "-ec", code], check=True, env={"PATH": PATH})

    def _start(self, *command: str) -> subprocess.Popen[str]:
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = self._stack.enter_context(subprocess.Popen(command, **pipes, env={"PATH": PATH}))
        assert process.stdout.readline() == "booted\n"
        return process


@contextmanager
def machines(folder: Path, *trainer: str) -> Iterator[Machines]:
    """A laptop and a router. `trainer` names the packages of the machines that are rented."""
    require_sshd()
    with ExitStack() as stack:
        try:
            yield Machines(folder, stack, trainer)
        finally:
            for log in sorted(folder.glob("*/.atoll/*/*/*log")):
                print(f"======== {log}\n{log.read_text(errors='replace')[-4000:]}")


def _install(packages: tuple[str, ...], folder: Path) -> None:
    """An environment with links to our own copies of these packages, and of what they need."""
    venv.create(folder, symlinks=True)
    target = Path(sysconfig.get_path("purelib", vars={"base": str(folder)}))
    for package in _with_dependencies(packages):
        for name in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
            if not os.path.lexists(target / name):
                (target / name).symlink_to(str(package.locate_file(name)))
        for command in package.entry_points.select(group="console_scripts"):
            code = f"from {command.module} import {command.attr}\nexit({command.attr}())"
            script = folder / "bin" / command.name
            script.write_text(f"#!{folder}/bin/python\n{code}")
            script.chmod(0o755)


def _with_dependencies(names: tuple[str, ...]) -> Iterator[metadata.Distribution]:
    due, seen = [(name, "") for name in names], set()
    while due:
        name, extra = wanted = due.pop()
        if wanted not in seen:
            seen.add(wanted)
            yield (package := metadata.distribution(name))
            for need in map(Requirement, package.requires or ()):
                if need.marker is None or need.marker.evaluate({"extra": extra}):
                    due += [(need.name, each) for each in ("", *need.extras)]


def _wheels() -> Path:
    """Atoll's dependencies, without torch."""
    folder = ROOT / "build" / "wheels"
    folder.mkdir(parents=True, exist_ok=True)
    names = [name for name in atoll_copy_for("", True).requirements if not name.startswith("torch")]
    with (folder / "names").open("a+") as done:
        fcntl.flock(done, fcntl.LOCK_EX)
        done.seek(0)
        if str(names) not in done.read():
            download: list[str | Path] = [
                "pip",
                "download",
                "-qd",
                folder,
                "-c",
                ROOT / "constraints.txt",
                *names,
            ]
            subprocess.run([sys.executable, "-m", *download], check=True, capture_output=True)
            done.write(str(names))
    return folder
