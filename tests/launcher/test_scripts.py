"""The scripts for Slurm, reboots, Kubernetes and SkyPilot, with stand-ins for the real tools.

`tests/engines` runs them on the real systems, but CI leaves that out.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.slurm import Slurm
from atoll.launcher.node.part import Part
from atoll.launcher.node.start_files import files_to_start
from atoll.launcher.scripts import function_call, one_line, program
from syncer.client import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="sites have GNU's tools")
ODD = 'it\'s "$HOME" `a` \\ *\n{b}'
CRONTAB = """case $1 in
    -l) cat ~/crontab ;;
    -r) rm ~/crontab ;;
    -) cat >~/crontab ;;
esac"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    for name in ("bin", ".atoll/reef/a"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / ".atoll/reef/a")
    return tmp_path


def stand_in(name: str, code: str) -> None:
    path = Path.home() / "bin" / name
    path.write_text(f"#!/bin/bash\n{code}\n")
    path.chmod(0o755)


def bash(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["bash", "-c", code], capture_output=True, text=True, check=False)


def start(**table) -> subprocess.CompletedProcess[str]:
    """Run a part whose supervisor prints $A."""
    part = Part("reef", SiteTable("a", **table), atoll=("sh", "-c", 'printf %s "$A" >&2'))
    for name, body in files_to_start(part, None).items():
        Path(name).write_bytes(body)
    return bash("bash start.sh")


def test_values_reach_the_supervisor_unchanged() -> None:
    assert start(env={"A": ODD}).stderr == ODD


@pytest.mark.parametrize(
    ("setup", "code"),
    [
        ("declare -x A=set", 0),
        ("export A=set\n[ -d missing ] && echo found", 0),
        ("set -u; export A=set$#; A=${A%0}", 0),
        ("false\nexport A=set", 2),
        ("set -u; exit 0", 2),
        ("if then", 2),
    ],
)
def test_setup_runs_like_the_top_of_a_script(setup: str, code: int) -> None:
    done = start(setup=setup)
    assert (done.returncode, Path("ended").read_text()) == (code, f"{code}\n")
    assert done.stderr.endswith("see its output above\n" if code else "set")


@pytest.mark.parametrize(
    ("node", "sent", "code", "is_requeued"),
    [
        ("echo 0 >ended", None, 0, False),
        ("echo 2 >ended", None, 2, False),
        ("echo 1 >ended", None, 0, True),
        ("kill -9 $$", None, 0, True),
        ("touch ready; read; sleep 0.05; echo 75 >ended", signal.SIGUSR1, 0, True),
        ("touch ready; read; sleep 0.05; echo 0 >ended", signal.SIGUSR1, 0, False),
        ("trap 'echo 1 >ended; exit' TERM; touch ready; read -t 60", signal.SIGTERM, 1, False),
        ("touch ready; read", signal.SIGTERM, 75, False),
    ],
)
@pytest.mark.slow
def test_slurm_job_requeues_itself_unless_it_is_over_or_cancelled(
    node: str, sent: signal.Signals | None, code: int, is_requeued: bool
) -> None:
    stand_in("scontrol", '[ "$1" = requeue ] && touch requeued || printf "n1\\nn2\\n"')
    stand_in("srun", 'sleep 0.2; echo $$ >pid; SLURM_NODEID=3 exec "${@:3}"')
    Path("start.sh").write_text(f'echo "$1 $MASTER_ADDR $NODE_RANK $ATOLL_CAN_MOVE" >seen\n{node}')
    with subprocess.Popen(["bash", "-c", program("slurm_job.sh")]) as job:
        if sent:
            until(Path("ready").exists, "the node")
            job.send_signal(sent)
        if sent == signal.SIGTERM:  # Slurm sends this to every process
            os.kill(int(Path("pid").read_text()), sent)
    assert (job.returncode, Path("requeued").exists()) == (code, is_requeued)
    assert Path("seen").read_text() == "tied n1 3 1\n"


@pytest.mark.slow
def test_slurm_job_is_submitted_once_without_secrets_and_is_cancelled(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", "secret")
    stand_in("sbatch", "env >env; cat >job; echo 'PENDING|Priority|atoll:reef:a' >~/queue")
    stand_in("squeue", "cat ~/queue")
    stand_in("scancel", ": >~/queue")
    engine = Slurm("slurm:///gpu", "reef", RunFolder(home / "unused"))
    with pytest.raises(EngineError, match="there is no Slurm"):
        engine.states()
    (home / "queue").touch()
    part = Part("reef", SiteTable("a"), run_id="0" * 16, secrets={"TOKEN": "secret"})
    engine.start(part)
    assert "TOKEN=secret" not in Path("env").read_text()
    assert Path("job").read_text().startswith("#!/bin/bash\n#SBATCH --job-name=atoll:reef:a\n")
    assert engine.states()["a"][:2] == ("waiting", part.stamp)
    Path("job").unlink()
    engine.start(part)
    engine.stop("a")
    assert not Path("job").exists() and engine.states()["a"].phase == "stopped"


def at_boot(function: str, *arguments: str) -> None:
    code = function_call("folders.sh", "select_part", "reef", "a")
    stand_in("grep", '[[ $* == *crond* ]] || exec /bin/grep "$@"')  # so cron seems to be running
    done = bash(code + function_call("reboot.sh", function, *arguments))
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("others", ["", "@daily backup # atoll:reef:ab\n"])
@pytest.mark.slow
def test_crontab_gets_one_line_and_keeps_the_others(others: str, home: Path) -> None:
    stand_in("crontab", CRONTAB)
    crontab = home / "crontab"
    if others:
        crontab.write_text(others)
    for _ in range(2):
        at_boot("enable_start_at_boot", "id-1")
    (script,) = Path.cwd().glob("*.boot")
    assert crontab.read_text() == f'{others}@reboot bash -l "{script}" # atoll:reef:a\n'
    at_boot("disable_start_at_boot")
    assert not script.exists()
    assert crontab.read_text() == others if others else not crontab.exists()


@pytest.mark.parametrize(
    ("ended", "starts"), [("", True), ("75", True), ("0", False), ("2", False)]
)
@pytest.mark.slow
def test_part_starts_at_boot_unless_it_has_ended_for_good(ended: str, starts: bool) -> None:
    stand_in("crontab", CRONTAB)
    stand_in("sleep", "")
    Path("ended").write_text(ended)
    Path("start.sh").write_text('echo "$ATOLL_PART $A $(cat stamp)"')
    at_boot("enable_start_at_boot", "id-1", f"A={ODD}")
    assert bash("bash $PWD/*.boot").returncode == 0
    assert Path("log").exists() == starts
    assert not starts or Path("log").read_text() == f"{Path.cwd()} {ODD} id-1\n"


@pytest.mark.parametrize(("code", "pods_code"), [(0, 0), (1, 1), (2, 0), (75, 75)])
def test_pod_only_fails_if_a_restart_may_help(code: int, pods_code: int, home: Path) -> None:
    script = program("k8s_pod.sh")
    assert "$$" not in script and "$(" not in script, "Kubernetes would rewrite these"
    (home / "atoll-files").mkdir()
    files = {"start.sh": f"exit {code}", "part.json": "", "secrets.sh": ""}
    for name, text in (files | {"work-0": "a", "work-1": "b"}).items():
        (home / "atoll-files" / name).write_text(text)
    done = bash(script.replace(" /atoll", " ~/atoll").replace("/dev/", "~/"))
    assert (done.returncode, (home / "termination-log").read_text()) == (pods_code, f"{code}\n")
    assert (home / "atoll/part/work.tgz").read_text() == "ab"


def test_skypilot_task_tells_each_node_its_rank(home: Path) -> None:
    (home / ".atoll/files").mkdir()
    (home / ".atoll/files/start.sh").write_text('echo "$NODE_RANK $MASTER_ADDR $ATOLL_CAN_MOVE"')
    variables = "SKYPILOT_NODE_RANK=1 SKYPILOT_NODE_IPS='10.0.0.1\n10.0.0.2'\n"
    assert bash(variables + program("sky_task.sh")).stdout == "1 10.0.0.1 1\n"


@pytest.mark.parametrize(("last_read", "is_killed"), [(1, False), (142, True)])
def test_reverse_tunnel_only_ends_its_connection_after_a_timeout(
    last_read: int, is_killed: bool
) -> None:
    script = one_line("wait_for_beats.sh")
    assert "\n" not in script and "!" not in script, "csh would reject these"
    stand_ins = f"read() {{ ((++beats < 3)) || return {last_read}; }}; kill() {{ echo $beats; }}"
    assert bash(f"{stand_ins}; {script}").stdout == ("3\n" if is_killed else "")
