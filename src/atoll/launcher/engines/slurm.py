"""Parts as Slurm jobs, submitted here or on a login node. Nodes have to share the part's folder.

Shortly before its time limit, a job sends its remaining work and requeues itself. Slurm requeues
it after a preemption. `scancel` ends it for good.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.ssh import ShellEngine
from atoll.launcher.node.part import Part, PartState, script_of
from atoll.launcher.node.state import STATE

NOTICE_S = 90
"""How long before its time limit a job is told to leave."""
JOB = """\
#!/bin/bash
{options}

export MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -1)
# With this job name, Lightning starts its own processes instead of expecting a task for each GPU.
node='SLURM_JOB_NAME=bash NODE_RANK=$SLURM_NODEID ATOLL_CAN_MOVE=1 exec bash "$PWD/start.sh" tied'
# When one node has ended, the others get ten minutes, for example to save a model.
coproc step {{ exec srun --kill-on-bad-exit=0 --wait=600 bash -c "$node" >&2; }}
pid=$step_PID
# Closing the step's input stops it in order. `scancel` sends TERM, which must not requeue the job.
trap "told=time; exec ${{step[1]}}>&-" USR1
trap 'told=stop' TERM
wait $pid
while [ -n "$told" ] && kill -0 $pid 2>/dev/null; do wait $pid; done
case $told,$(cat ended 2>/dev/null) in
stop,* | *,0 | *,2) exit "$(grep -s . ended || echo 75)" ;;
*) : >ended; scontrol requeue "$SLURM_JOB_ID" ;;
esac
"""
QUEUE = 'squeue --noheader --user "$(id -un)"'


class Slurm(ShellEngine):
    """See `Engine`."""

    loses_files = has_lasting_disk = False
    keys = ("folder", "options")

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        login, _, self._partition = on.partition("://")[2].partition("/")
        super().__init__(on, run, folder, [login])
        # The login node, because a job has a time limit and no fixed address.
        self.syncer_on = f"ssh://{login}" if login else HERE

    def _job_name(self, name: str) -> str:
        return f"atoll:{self.run}:{name}"

    def _job(self, part: Part) -> str:
        table = part.table
        options = {
            "job-name": self._job_name(part.name),
            "partition": self._partition,
            "nodes": table.nodes,
            "ntasks-per-node": 1,
            "gres": f"gpu:{table.gpus}" if table.num_gpus else "",
            "requeue": True,
            "signal": f"B:USR1@{NOTICE_S}",
            "output": "log",
            "open-mode": "append",
            **{key.replace("_", "-"): value for key, value in table.options.items()},
        }
        lines = [
            f"#SBATCH --{key}" + ("" if value is True else f"={shlex.quote(str(value))}")
            for key, value in options.items()
            if value != "" and value is not False
        ]
        return JOB.format(options="\n".join(lines))

    def check(self, parts: Sequence[Part]) -> list[Part]:
        for part in parts:
            try:
                self._first.run("sbatch --test-only", data=self._job(part).encode())
            except EngineError as error:
                said = "; ".join(error.output.strip().splitlines()) or error
                raise EngineError(
                    f"Slurm refuses {part.name} ({said}): correct the partition, nodes, gpus or "
                    "options. `sinfo -o '%P %D %G'` shows what there is"
                ) from error
        return list(parts)

    def render(self, part: Part) -> str:
        return f"{self._job(part)}\n# ---- start.sh\n{script_of(part)}"

    def start(self, part: Part) -> None:
        # sbatch would store this machine's environment, with the secrets, in Slurm's files.
        code = f"""[ -z "$({QUEUE} --name {self._job_name(part.name)})" ] || exit 0
            unset -v ATOLL_PART {" ".join(part.secrets)}
            cd "$part" && : >ended >{STATE} && echo {part.stamp} >stamp && sbatch"""
        self._first.run(code, part.name, self._job(part).encode())

    def unchecked_states(self) -> dict[str, PartState]:
        code = f"""{QUEUE} --format '%T|%r|%j' ||
            {{ echo 'there is no Slurm there, or it is down: name a login node' >&2; false; }}"""
        queue = self._first.run(code)
        found = self._first.folders()
        for state, why, job in re.findall(r"(?m)^(\w+)\|([^|\n]*)\|(.*)$", queue):
            name = job.removeprefix(self._job_name(""))
            if name != job:
                _, stamp, _, node = found.get(name, PartState("stopped"))
                # A new job is pending for a moment, without a reason.
                is_waiting = state == "PENDING" and why != "None"
                found[name] = PartState("running", stamp, node=node)
                if is_waiting:
                    found[name] = PartState("waiting", stamp, f"in Slurm's queue ({why})")
        return found

    def stop(self, name: str) -> None:
        job = f"--name {shlex.quote(self._job_name(name))}"
        code = f"""scancel --user "$(id -un)" {job} || exit
            while left=$({QUEUE} {job}) || exit; [ -n "$left" ]; do
                [ $SECONDS -lt {NOTICE_S} ] || {{ echo "its job hasn't ended yet"; exit 1; }}
                sleep 1
            done"""
        self._first.run(code)
