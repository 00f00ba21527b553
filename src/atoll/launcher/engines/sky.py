"""The SkyPilot engine: runs each part (the syncer or a site) as a managed job in a cloud.

SkyPilot rents the machines, and replaces those that are lost. A managed job is named
`atoll.RUN.PART.STAMP`, which is how the engine finds it again. The *stamp* identifies the run and
the part's configuration (`Part.stamp`).

Secrets travel in the part's files, not as SkyPilot's `secrets`, which show in `ps`. A machine's
disk is deleted when its managed job ends, so a syncer here needs a bucket.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from atoll.common.protocol.private import replace_private
from atoll.common.protocol.site import TOLD_TO_STOP
from atoll.core.settings import SettingsError
from atoll.core.wording import printable
from atoll.launcher import scripts
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines import Engine, label_of
from atoll.launcher.engines.answers import Leftover, parsing
from atoll.launcher.engines.calls import CALL_S, EngineError, call, last_line
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.node.restarts import KEEPS_FAILING
from atoll.launcher.node.start_files import files_to_start, script_of

OWN_ENGINES = {"slurm": "slurm", "ssh": "ssh", "k8s": "k8s", "kubernetes": "k8s"}
"""Maps SkyPilot's shared clusters to the engine to use instead. With SkyPilot, other users of those
machines could read the part's secret files.
"""
NO_JOBS = "No in-progress managed jobs"
"""What SkyPilot prints if its controller for managed jobs isn't running."""
WAITING = ("PENDING", "SUBMITTED", "STARTING", "RECOVERING")
RUNNING = ("RUNNING", "WINDING_DOWN", "CANCELLING")
"""The statuses of a managed job that hasn't ended. Any other status means that it has."""
CANCEL_S = 600.0
"""How long to wait for a cancelled managed job to end."""


class Sky(Engine):
    """Runs parts through the `sky` command. `Engine` documents the methods."""

    poll_s = 15.0
    can_keep_run_log = False  # a machine's disk is deleted with its managed job
    sees_folders = False
    supported_keys = ("image", "options")

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        super().__init__(on, run, folder)
        cloud = self.target.partition("/")[0].lower()
        if cloud in OWN_ENGINES:
            raise SettingsError(
                f"{on}: SkyPilot is for clouds: use {OWN_ENGINES[cloud]}:// instead"
            )
        self._prefix = f"atoll.{label_of(run, 30)}."
        self._work: dict[str, bytes | None] = {}
        """The packed working folder of each part, which `prepare` keeps for `start`."""

    def _sky(self, *words: str, limit_s: float | None = 5 * CALL_S) -> str:
        done = call(["sky", *words], limit_s=limit_s)
        out, errors = printable(done.stdout), printable(done.stderr)
        if done.returncode:
            why = last_line(errors) or last_line(out)
            raise EngineError(f"`sky {words[0]}` failed ({why}): see `sky check`", out + errors)
        return out

    def task(self, part: Part, files: str) -> dict[str, Any]:
        """The SkyPilot task for a part. `files` is a local folder with the part's files."""
        settings = part.table  # the part's table in the run file
        resources = {
            "infra": self.target,
            "accelerators": settings.gpus if settings.num_gpus else "",
            "image_id": f"docker:{settings.image}" if settings.image else "",
            "use_spot": settings.spot,
            # After these exit codes, SkyPilot starts the part again, perhaps on another machine.
            "job_recovery": {"recover_on_exit_codes": [KEEPS_FAILING, TOLD_TO_STOP]},
        }
        return {
            "name": f"{self._prefix}{part.name}" + (f".{part.stamp}" if part.run_id else ""),
            "num_nodes": settings.nodes,
            "resources": {key: value for key, value in resources.items() if value}
            | settings.options,
            "file_mounts": {"~/.atoll/files": files},
            "run": scripts.program("sky_task.sh"),
        }

    def check(self, parts: Sequence[Part]) -> list[Part]:
        for part in parts:
            if part.table.num_gpus and not part.table.gpu_kind:
                raise EngineError(f'{part.name}: a cloud needs the kind, as in gpus = "A100:8"')
        for part in parts:
            self._submit(part, "launch", "--dryrun")  # asks whether any machine fits
        return list(parts)

    def render(self, part: Part) -> str:
        task = json.dumps(self.task(part, "A FOLDER WITH start.sh"), indent=2)
        return f"{task}\n# ---- start.sh\n{script_of(part)}"

    def prepare(self, part: Part, work: bytes | None) -> None:
        self._work[part.name] = work  # SkyPilot only uploads files in `start`

    def start(self, part: Part) -> None:
        self._submit(part, "jobs", "launch", "--detach-run")

    def _submit(self, part: Part, *words: str) -> None:
        """Write the part's task and files into a temporary folder, and run `sky` on the task."""
        with TemporaryDirectory(prefix="atoll-") as temporary:
            files, task = Path(temporary, "files"), Path(temporary, "task.yaml")
            files.mkdir()
            for name, body in files_to_start(part, self._work.get(part.name)).items():
                replace_private(files / name, body)
            task.write_text(json.dumps(self.task(part, str(files))))
            self._sky(*words, "--yes", str(task), limit_s=None)

    @parsing("a list of managed jobs")
    def _managed_jobs(self) -> dict[str, dict[str, Any]]:
        """The newest managed job of each part, by the part's name."""
        try:
            text = self._sky("jobs", "queue", "--all", "--output", "json")
        except EngineError as error:
            if NO_JOBS in error.output:
                return {}
            raise
        start = f"\n{text}".index("\n[")  # SkyPilot may print other lines before and after the list
        jobs, _ = json.JSONDecoder().raw_decode(text[start:])
        ours = [job for job in jobs if (job["job_name"] or "").startswith(self._prefix)]
        for job in ours:  # an ID becomes an argument of `sky`
            job.update(job_id=abs(int(job["job_id"])), status=str(job["status"]))
        ours.sort(key=lambda job: job["job_id"])
        return {job["job_name"].split(".")[2]: job for job in ours}  # atoll.RUN.PART.STAMP

    def fetch_raw_states(self) -> dict[str, PartState]:
        found = {}
        for name, job in self._managed_jobs().items():
            status = job["status"]
            stamp = job["job_name"].rpartition(".")[2]
            run_id = stamp.partition("-")[0]
            if status in WAITING:
                found[name] = PartState("waiting", stamp, f"for machines ({status.lower()})")
            elif status in RUNNING:
                found[name] = PartState("running", stamp)
            # SkyPilot lists managed jobs forever. An ended one may be from an earlier run with the
            # same name, so it only counts if its stamp has this run's ID.
            elif run_id == self.folder.run_id and status != "CANCELLED":
                found[name] = PartState("over" if status == "SUCCEEDED" else "failed", stamp)
        return found

    def logs(self, name: str, num_lines: int) -> str:
        job = self._managed_jobs().get(name)
        if job is None:
            return ""
        # This command exits with the managed job's code, so a failure isn't an error here.
        done = call(
            ["sky", "jobs", "logs", "--no-follow", f"--tail={num_lines}", str(job["job_id"])]
        )
        return printable(done.stdout)

    def stop(self, name: str) -> None:
        until_s = time.monotonic() + CANCEL_S
        while True:
            job = self._managed_jobs().get(name)
            if job is None or job["status"] not in (*WAITING, *RUNNING):
                return
            if time.monotonic() > until_s:
                raise EngineError(f"job {job['job_id']} is still there: see `sky jobs queue`")
            if job["status"] != "CANCELLING":
                self._sky("jobs", "cancel", "--yes", str(job["job_id"]))
            time.sleep(self.poll_s / 3)

    def remove(self, name: str) -> list[Leftover]:
        """Do nothing: SkyPilot removes the machines and files when a managed job ends."""
        return []
