"""The Slurm engine: runs each *part* of a run (a site, or rarely the syncer) as a Slurm job.

Slurm's commands run on this machine, or on a login node through `ssh` (`slurm.sh`). The compute
nodes must see the same part folder as the login node, because the part's files are only uploaded
once. The base class `ShellEngine` uploads those files and reads the logs. This class adds the
queue: it submits, lists and cancels Slurm jobs, which are named `atoll:RUN:PART`.

Shortly before its time limit, a Slurm job uploads its remaining work and requeues itself
(`slurm_job.sh`). After a preemption, Slurm requeues it. `scancel` ends it for good.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines.answers import folders_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.shell_engine import ShellEngine
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.node.start_files import script_of
from atoll.launcher.scripts import function_call, program

NOTICE_S = 90
"""How long before its time limit a Slurm job is told to leave the run."""
QUEUE_LINE = re.compile(r"(?m)^(\w+)\|([^|\n]*)\|(.*)$")
"""STATE|REASON|NAME, as `list_jobs` in `slurm.sh` prints for each Slurm job."""


class Slurm(ShellEngine):
    """Runs parts in one partition of a Slurm cluster. `Engine` documents the methods."""

    loses_site_files = False  # a site's folder is on the cluster's shared file system
    can_keep_run_log = False  # a syncer in a Slurm job may lose its node, so it needs a bucket
    supported_keys = ("folder", "options")

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        login, _, self._partition = on.partition("://")[2].partition("/")
        super().__init__(on, run, folder, [login])
        self._login_node = self._first_shell
        """Runs Bash code on the login node, or on this machine if `on` names no login node."""

    def _job_name(self, name: str) -> str:
        return f"atoll:{self.run}:{name}"

    def _batch_script(self, part: Part) -> str:
        """The script for `sbatch`. The part's `options` add or override `#SBATCH` lines."""
        settings = part.table  # the part's table in the run file
        options = {
            "job-name": self._job_name(part.name),
            "partition": self._partition,
            "nodes": settings.nodes,
            "ntasks-per-node": 1,
            "gres": f"gpu:{settings.gpus}" if settings.num_gpus else "",
            "requeue": True,
            "signal": f"B:USR1@{NOTICE_S}",  # warn the batch script before the time limit
            "output": "log",
            "open-mode": "append",
            **{key.replace("_", "-"): value for key, value in settings.options.items()},
        }
        lines = []
        for key, value in options.items():
            if value is True:
                lines.append(f"#SBATCH --{key}")
            elif value != "" and value is not False:  # "" and False leave the option out
                lines.append(f"#SBATCH --{key}={shlex.quote(str(value))}")
        return program("slurm_job.sh", lines)

    def check(self, parts: Sequence[Part]) -> list[Part]:
        for part in parts:
            try:
                self._login_node.run("sbatch --test-only", data=self._batch_script(part).encode())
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
        # The stamp identifies the part's configuration. It is saved in the part's folder, so that a
        # later `atoll up` can tell whether the Slurm job is outdated. Of the secrets, only the
        # names are sent: those variables are unset, because `sbatch` would store them.
        job_name = self._job_name(part.name)
        code = function_call("slurm.sh", "submit_job", job_name, part.stamp, *part.secrets)
        self._login_node.run(code, part.name, self._batch_script(part).encode())

    def fetch_raw_states(self) -> dict[str, PartState]:
        """Combine the parts' folders, which say how a part has ended, with Slurm's queue."""
        queue = self._login_node.run(function_call("slurm.sh", "list_jobs"))
        states = self._fetch_folder_states()
        for slurm_state, why, job_name in QUEUE_LINE.findall(queue):
            name = job_name.removeprefix(self._job_name(""))
            if name == job_name:  # not a part of this run
                continue
            saved = states.get(name, PartState("stopped"))
            # A new Slurm job is pending for a moment without a reason. That counts as running.
            if slurm_state == "PENDING" and why != "None":
                states[name] = PartState("waiting", saved.stamp, f"in Slurm's queue ({why})")
            else:
                states[name] = PartState("running", saved.stamp, node=saved.node)
        return states

    def _fetch_folder_states(self) -> dict[str, PartState]:
        """The state of each part according to its files alone, as if no part were running."""
        # `list_parts` takes a command that tests whether a part is running. The login node can't
        # see the processes on compute nodes, so we pass Bash's `false`, which always says no.
        code = function_call("folders.sh", "list_parts", "false")
        return folders_in(self._login_node.run(code))

    def stop(self, name: str) -> None:
        self._login_node.run(
            function_call("slurm.sh", "cancel_job", self._job_name(name), NOTICE_S)
        )
