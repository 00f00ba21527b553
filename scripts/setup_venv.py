"""Makes the virtual environment for all `make` targets.

You can stop it at any time and start it again. It keeps what is complete. The stamp file for `make`
is written last, after a test that the environment works.

It also chooses the build of torch, because these differ by gigabytes:

* If a suitable version is installed, it stays.
* With an NVIDIA GPU, it takes pip's default.
* Without one, it takes a CPU build: from the current package index, or else from PyTorch's index.
  If neither has one, it takes pip's default, and says how large that is.

constraints.txt is for the Python in .python-version. With another Python, pip chooses the versions.

To choose yourself, use `TORCH=cpu`, `TORCH=default` or `TORCH=torch==2.12.1`. This script only uses
the standard library, because it runs before anything is installed.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import site
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CPU_INDEX = "https://download.pytorch.org/whl/cpu"
OLDEST_PYTHON = (3, 11)
OLDEST_TORCH = (2, 7)
PINNED_TORCH_ENDS = (3, 15)
"""The first Python for which the torch in constraints.txt has no build."""
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
PROBE_TIMEOUT_S = 5.0
BUILD_TOOL = "setuptools>=77.0.3"

# Prints the installed version of torch. It prints nothing if pip was stopped during the
# installation: pip writes RECORD last.
_INSTALLED_TORCH = """
from importlib.metadata import PackageNotFoundError, distribution
try:
    torch = distribution("torch")
    print(torch.version if torch.read_text("RECORD") else "")
except PackageNotFoundError:
    print("")
"""
_INSTALLED_NAMES = """
from importlib.metadata import distributions
print(*{each.metadata["Name"] for each in distributions()})
"""
# It also compiles the modules that every learner needs: an optimizer imports most of torch.
_WORKS = "import numpy, torch, atoll.cli, atoll.learner; torch.optim.AdamW([torch.ones(2)]).step()"


class SetupError(ValueError):
    """The environment can't be made. The message names the fix."""


@dataclass(frozen=True)
class TorchChoice:
    """Arguments for `pip install --no-deps`, and the reason. Empty if torch can stay."""

    pip_args: tuple[str, ...]
    reason: str


@dataclass(frozen=True)
class Machine:
    """What the choice depends on. The two functions use the network: call them only if needed."""

    installed: str
    pinned: str
    """The version of torch to install; empty for the newest."""
    is_linux: bool
    has_accelerator: bool
    index_has_cpu_build: Callable[[], bool]
    cpu_index_answers: Callable[[], bool]


def choose_torch(wanted: str, machine: Machine) -> TorchChoice:
    """Choose a build of torch."""
    default = (f"torch=={machine.pinned}" if machine.pinned else "torch",)
    if wanted not in ("auto", "cpu", "default"):
        return TorchChoice((wanted,), f"because of TORCH={wanted}")
    if wanted == "default":
        return TorchChoice(default, f"pip's default because of TORCH=default, {default_size()}")
    is_cpu_build = machine.installed.endswith("+cpu")
    if version_fits(machine.installed) and (wanted == "auto" or is_cpu_build):
        return TorchChoice((), f"{machine.installed} is already installed")
    if wanted == "auto" and machine.has_accelerator:
        return TorchChoice(default, f"pip's default, because there is a GPU, {default_size()}")
    if not machine.is_linux:
        return TorchChoice(
            default, f"pip's default, which is a CPU build on this system, {default_size()}"
        )
    cpu_build = f"torch=={machine.pinned}+cpu" if machine.pinned else "torch"
    if machine.pinned and machine.index_has_cpu_build():
        return TorchChoice(
            (cpu_build,), "the CPU build from the current package index, about 0.2 GB"
        )
    if machine.cpu_index_answers():
        reason = f"the CPU build from {CPU_INDEX}, about 0.2 GB"
        return TorchChoice((cpu_build, "--index-url", CPU_INDEX), reason)
    if wanted == "cpu":
        raise SetupError(
            f"TORCH=cpu: neither the current package index nor {CPU_INDEX} has {cpu_build}; "
            "use TORCH=default, or TORCH=<path to a wheel>"
        )
    return TorchChoice(default, f"pip's default, because no CPU build was found, {default_size()}")


def version_fits(version: str) -> bool:
    """Whether this version of torch is new enough."""
    numbers = re.match(r"(\d+)\.(\d+)", version)
    return numbers is not None and (int(numbers[1]), int(numbers[2])) >= OLDEST_TORCH


def default_size() -> str:
    """The approximate size of pip's default build of torch."""
    if platform.system() == "Linux":
        return "about 2.7 GB to download with its CUDA libraries, twice that on disk"
    return "about 0.1 to 0.2 GB to download"


def pins_for(constraints: str, torch_version: str, site_names: frozenset[str]) -> str:
    """The constraints with the installed version of torch, and without packages in `site_names`."""
    kept = []
    for line in constraints.splitlines():
        name = normal_name(line.partition("==")[0])
        if not name or name.startswith("#") or name == "torch" or name in site_names:
            continue
        kept.append(line)
    return "\n".join([*kept, f"torch=={torch_version}", ""])


def normal_name(name: str) -> str:
    """The normalized name of a package."""
    return re.sub(r"[-_.]+", "-", name.strip()).lower()


def pinned_version(constraints: str, name: str) -> str:
    """The version of a package in constraints.txt."""
    for line in constraints.splitlines():
        left, _, version = line.partition("==")
        if normal_name(left) == name:
            return version.strip()
    raise SetupError(f"constraints.txt doesn't contain {name}: add a line {name}==<version>")


class Environment:
    """A virtual environment."""

    def __init__(self, folder: Path, flags: list[str]) -> None:
        self.folder = folder
        self.flags = flags
        self.python = folder / "bin" / "python"

    @property
    def uses_site(self) -> bool:
        """Whether the environment can use packages of the Python that makes it."""
        return "--system-site-packages" in self.flags

    def ask(self, program: str) -> str:
        """Run a program in this environment. Returns its output; empty if that failed."""
        if not self.python.exists():
            return ""
        command = [str(self.python), "-I", "-c", program]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.stdout.strip() if done.returncode == 0 else ""

    def create(self) -> None:
        """Create the environment, unless there is one with the same Python and flags."""
        wanted = f"{PYTHON} {self.uses_site}"
        existing = self.ask(
            "import pip, sys; from pathlib import Path\n"
            "settings = Path(sys.prefix, 'pyvenv.cfg').read_text().lower().replace(' ', '')\n"
            "print('%d.%d' % sys.version_info[:2], 'include-system-site-packages=true' in settings)"
        )
        if existing == wanted:
            say(f"keeping {self.folder} (Python {platform.python_version()})")
            return
        say(f"creating {self.folder} with Python {platform.python_version()}")
        command = [sys.executable, "-m", "venv", "--clear", *self.flags, str(self.folder)]
        if subprocess.run(command, check=False).returncode != 0:
            raise SetupError(
                "this Python can't make a virtual environment: install python3-venv (Debian, "
                "Ubuntu), or use another Python, as in make PYTHON=python3.14"
            )
        if self.uses_site and sys.prefix != sys.base_prefix:
            # Python only shares the packages of the base installation. If this script runs in an
            # environment itself, as in many container images, share the packages of that one too.
            packages = self.ask("import sysconfig; print(sysconfig.get_path('purelib'))")
            shared = Path(packages, "outer_environment.pth")
            shared.write_text("\n".join([*site.getsitepackages(), ""]), encoding="utf-8")

    def pip(self, *args: str) -> None:
        """Run `pip install`, and show its progress."""
        command = [str(self.python), "-m", "pip", "install", "--disable-pip-version-check"]
        command += ["--no-compile", *args]  # most modules are never imported
        if subprocess.run(command, check=False, cwd=ROOT).returncode != 0:
            raise SetupError(
                "pip failed, see above: if it was the network, run the same command again. It "
                "continues from here"
            )

    def resolves(self, requirement: str) -> bool:
        """Whether the current package index has this version."""
        command = [str(self.python), "-m", "pip", "install", "--dry-run", "--ignore-installed"]
        command += ["--quiet", "--no-deps", "--only-binary=:all:", requirement]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0


def cpu_index_answers() -> bool:
    """Whether PyTorch's index of CPU builds can be reached."""
    request = urllib.request.Request(f"{CPU_INDEX}/torch/", method="HEAD")
    try:
        with urllib.request.urlopen(request, timeout=PROBE_TIMEOUT_S) as reply:
            return bool(reply.status == 200)
    except (OSError, urllib.error.URLError):
        return False


def has_accelerator() -> bool:
    """Whether there is an NVIDIA driver."""
    return shutil.which("nvidia-smi") is not None or any(Path("/dev").glob("nvidia[0-9]*"))


def say(text: str) -> None:
    """Print a line of progress."""
    print(f"setup: {text}", flush=True)


def set_up(environment: Environment, wanted: str, extras: str, package: Path | None) -> None:
    """Make the environment, install everything, and test it."""
    constraints = (ROOT / "constraints.txt").read_text(encoding="utf-8")
    environment.create()
    pinned = pinned_version(constraints, "torch") if sys.version_info < PINNED_TORCH_ENDS else ""
    if (ROOT / ".python-version").read_text().split() != [PYTHON]:
        constraints = ""
    machine = Machine(
        installed=environment.ask(_INSTALLED_TORCH),
        pinned=pinned,
        is_linux=platform.system() == "Linux",
        has_accelerator=has_accelerator(),
        index_has_cpu_build=lambda: environment.resolves(f"torch=={pinned}+cpu"),
        cpu_index_answers=cpu_index_answers,
    )
    choice = choose_torch(wanted, machine)
    say(f"torch: {choice.reason}")
    if choice.pip_args:
        replace = ["--force-reinstall"] if machine.installed else []
        environment.pip("--no-deps", *replace, *choice.pip_args)
    torch_version = environment.ask(_INSTALLED_TORCH)
    if not version_fits(torch_version):
        raise SetupError(
            f"the installed torch is {torch_version or 'missing'}, but Atoll needs 2.7 or newer"
        )
    names = environment.ask(_INSTALLED_NAMES).split() if environment.uses_site else []
    pins = environment.folder / "pins.txt"
    site_names = frozenset(normal_name(name) for name in names)
    pins.write_text(pins_for(constraints, torch_version, site_names), encoding="utf-8")
    size = "about 0.8 GB; minutes" if "hf" in extras else "about 0.1 GB besides torch; a minute"
    extras = f"[{extras}]" if extras else ""
    what = [str(package)] if package else ["--editable", f".{extras}"]
    say(f"installing {package.name if package else f'.{extras}'} and its dependencies, {size}")
    pinned_quietly = ["-qq", "--constraint", str(pins)]
    # Install the build tool first. Otherwise pip downloads another one.
    environment.pip(*pinned_quietly, "--no-deps", BUILD_TOOL)
    environment.pip(*pinned_quietly, "--no-build-isolation", *what)
    check_it_works(environment)


def check_it_works(environment: Environment) -> None:
    """Import the most important packages in the new environment."""
    if subprocess.run([str(environment.python), "-E", "-c", _WORKS], check=False).returncode != 0:
        raise SetupError(
            f"the environment doesn't work: delete {environment.folder}, and try again"
        )


def parse_args() -> argparse.Namespace:
    """Read the options, which come from the Makefile."""
    parser = argparse.ArgumentParser(description="Make the virtual environment for `make`.")
    parser.add_argument("--venv", type=Path, default=ROOT / ".venv")
    parser.add_argument("--torch", default="auto", help="auto, cpu, default or a requirement")
    parser.add_argument("--venv-flags", default="", help="for example --system-site-packages")
    parser.add_argument("--extras", default="dev")
    parser.add_argument(
        "--package", type=Path, help="install this wheel or sdist instead of the source"
    )
    parser.add_argument("--stamp", type=Path, help="file to write when everything works")
    return parser.parse_args()


def main() -> int:
    """Make the environment, and print how long it took."""
    if sys.version_info < OLDEST_PYTHON:
        print(
            "setup: Atoll needs Python 3.11 or newer, this is "
            f"{platform.python_version()}: make PYTHON=python3.14",
            file=sys.stderr,
        )
        return 2
    args = parse_args()
    start_s = time.monotonic()
    flags = args.venv_flags.split()
    environment = Environment(args.venv.absolute(), flags)
    if args.stamp is not None:
        args.stamp.unlink(missing_ok=True)
    try:
        set_up(environment, args.torch, args.extras, args.package)
    except SetupError as error:
        print(f"setup: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("\nsetup: stopped. The same command continues from here", file=sys.stderr)
        return 130
    if args.stamp is not None:
        args.stamp.write_text(f"{args.torch} {' '.join(flags)}\n", encoding="utf-8")
    say(f"ready in {time.monotonic() - start_s:.0f} s: {os.path.relpath(environment.folder)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
