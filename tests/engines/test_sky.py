"""The real SkyPilot, as far as it works without a cloud."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.engines import sky
from atoll.launcher.node.part import Part
from engines.user import HEAD, User, lab, needs, site
from lab import SKY, Lab

__all__ = ["lab"]  # a fixture
pytestmark = needs(SKY)
READ = """
import json, sys, sky
from sky.jobs.state import ManagedJobStatus
from sky.schemas.api.responses import ManagedJobRecord
task = sky.Task.from_yaml(sys.argv[1])
task.validate_name()
(resources,) = task.resources
print(json.dumps({
    "resources": [str(resources.cloud), resources.use_spot, resources.job_recovery, task.num_nodes],
    "active": [each.value for each in ManagedJobStatus if not each.is_terminal()],
    "fields": [*ManagedJobRecord.model_fields],
}))
"""


def test_skypilot_reads_our_task_and_we_know_its_states(tmp_path: Path) -> None:
    table = SiteTable("Site_A", nodes=2, gpus="A100:8", spot=True, options={"disk_size": 500})
    engine = sky.Sky("sky://aws", "my_run.1", RunFolder(tmp_path))
    task = engine.task(Part("my_run.1", table, run_id="0123456789abcdef"), str(tmp_path))
    (tmp_path / "task.yaml").write_text(json.dumps(task))
    command: list[str | Path] = [
        "unshare",
        "--net",
        SKY / "bin/python",
        "-c",
        READ,
        tmp_path / "task.yaml",
    ]
    env = {"HOME": str(tmp_path), "PATH": "/usr/bin"}
    found = json.loads(subprocess.check_output(command, env=env))
    cloud, is_spot, recovery, num_nodes = found["resources"]
    assert (cloud, is_spot, num_nodes) == ("AWS", True, 2)
    assert recovery["recover_on_exit_codes"] == [1, 75]
    assert {*found["active"]} == {*sky.WAITING, *sky.RUNNING}
    assert {"job_id", "job_name", "status"} <= {*found["fields"]}


def test_cloud_without_credentials_is_refused(lab: Lab) -> None:
    user = User(lab, "sky")
    user.laptop.run(f"echo 'export PATH=$PATH:{SKY}/bin' >>secrets.sh")
    said = user.up(f'{HEAD}at = "s3://runs"\n{site("x", "sky://aws")}', 2)
    assert "x (sky://aws): `sky launch` failed" in said and "see `sky check`" in said
    assert not user.laptop.path("/home/u/reef/.atoll").exists()
    assert "there is no run" in user.atoll("down reef --site sky://aws", 2)
