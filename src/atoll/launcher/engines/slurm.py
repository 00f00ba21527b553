"""The Slurm engine: runs each part of a run (usually a site) as a Slurm job.

Slurm's commands run on this machine, or on a login node through `ssh` (`slurm.sh`). The compute
nodes must see the same part folder as the login node, because the part's files are only uploaded
once.

Shortly before its time limit, a Slurm job uploads its remaining work and requeues itself
(`slurm_job.sh`). After a preemption, Slurm requeues it. `scancel` ends it for good.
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
"""How long before its time limit a Slurm job is told to leave the run."""
QUEUE_LINE = re.compile(r"(?m)^(\w+)\|([^|\n]*)\|(.*)$")
"""STATE|REASON|NAME, as `list_jobs` in `slurm.sh` prints for each Slurm job."""


class Slurm(ShellEngine):
    """Runs parts in one partition of a Slurm cluster. `Engine` documents the methods."""

    loses_site_files = can_keep_run_log = False
    supported_keys = ("folder", "options")

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        login, _, self._partition = on.partition("://")[2].partition("/")
        super().__init__(on, run, folder, [login])
        # The syncer runs on the login node: a Slurm job has a time limit and no fixed address.
        self.syncer_on = f"ssh://{login}" if login else HERE

    def _job_name(self, name: str) -> str:
        return f"atoll:{self.run}:{name}"

    def _batch_script(self, part: Part) -> str:
        """The script for `sbatch`. The part's `options` add or override `#SBATCH` lines."""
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
                self._first_shell.run("sbatch --test-only", data=self._batch_script(part).encode())
            except EngineError as error:
                why = "; ".join(error.output.strip().splitlines()) or error
                raise EngineError(
                    f"Slurm refuses {part.name} ({why}): correct the partition, nodes, gpus or "
                    "options. `sinfo -o '%P %D %G'` shows what there is"
                ) from error
        return list(parts)

    def render(self, part: Part) -> str:
        return f"{self._batch_script(part)}\n# ---- start.sh\n{script_of(part)}"

    def start(self, part: Part) -> None:
        job_name = self._job_name(part.name)
        code = function_call("slurm.sh", "submit_job", job_name, part.stamp, *part.secrets)
        self._first_shell.run(code, part.name, self._batch_script(part).encode())

    def fetch_raw_states(self) -> dict[str, PartState]:
        queue = self._first_shell.run(function_call("slurm.sh", "list_jobs"))
        # Only the queue knows what is running, so the test for that is the command `false`.
        found = folders_in(
            self._first_shell.run(function_call("folders.sh", "list_parts", "false"))
        )
        for slurm_state, why, job_name in QUEUE_LINE.findall(queue):
            name = job_name.removeprefix(self._job_name(""))
            if name == job_name:  # not a part of this run
                continue
            folder = found.get(name, PartState("stopped"))
            # A new Slurm job is pending for a moment without a reason. That counts as running.
            if slurm_state == "PENDING" and why != "None":
                found[name] = PartState("waiting", folder.stamp, f"in Slurm's queue ({why})")
            else:
                found[name] = PartState("running", folder.stamp, node=folder.node)
        return found

    def stop(self, name: str) -> None:
        self._first_shell.run(
            function_call("slurm.sh", "cancel_job", self._job_name(name), NOTICE_S)
        )
