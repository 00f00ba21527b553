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
from atoll.launcher.engines.answers import folders_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.ssh import ShellEngine
from atoll.launcher.node.part import Part, PartState, script_of
from atoll.launcher.scripts import function_call, program

NOTICE_S = 90
"""How long before its time limit a job is told to leave."""


class Slurm(ShellEngine):
    """See `Engine`."""

    loses_files = has_lasting_disk = False
    supported_keys = ("folder", "options")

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
        return program("slurm_job.sh", lines)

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
        job_name = self._job_name(part.name)
        code = function_call("slurm.sh", "submit_job", job_name, part.stamp, *part.secrets)
        self._first.run(code, part.name, self._job(part).encode())

    def unchecked_states(self) -> dict[str, PartState]:
        queue = self._first.run(function_call("slurm.sh", "list_jobs"))
        found = folders_in(self._first.run(function_call("folders.sh", "list_parts", "false")))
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
        self._first.run(function_call("slurm.sh", "cancel_job", self._job_name(name), NOTICE_S))
