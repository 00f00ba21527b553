"""A process sees the limits of its own cgroup, in a container as in a Slurm job."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.common import machine

GB = 10**9
V2 = {
    "memory.max": f"{2 * GB}",
    "memory.stat": f"anon {GB // 2}\nfile {GB}\nshmem {GB // 2}",
    "cpu.max": "100000 100000",
}
V1 = {
    "memory/{}memory.limit_in_bytes": f"{2 * GB}",
    "memory/{}memory.stat": f"rss 0\ntotal_cache {GB}\ntotal_rss {GB}",
    "cpu/{}cpu.cfs_quota_us": "100000",
    "cpu/{}cpu.cfs_period_us": "100000",
}
NO_LIMIT = {"job_1/step_0/memory.max": "max", "job_1/step_0/cpu.max": "max 100000"}


@pytest.mark.parametrize(
    ("own", "files"),
    [
        ("0::/", V2),
        ("4:memory:/docker/1a\n2:cpu,cpuacct:/docker/1a", {it.format(""): V1[it] for it in V1}),
        ("0::/job_1/step_0", {f"job_1/{name}": text for name, text in V2.items()} | NO_LIMIT),
        ("4:memory:/job_1/a\n2:cpu,cpuacct:/job_1/a", {it.format("job_1/"): V1[it] for it in V1}),
    ],
    ids=["container, v2", "container, v1", "Slurm job, v2", "Slurm job, v1"],
)
def test_limits_are_seen_and_only_the_page_cache_counts_as_free(
    own: str, files: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "CGROUP", tmp_path)
    monkeypatch.setattr(machine, "PROC", tmp_path)
    unlimited_id = machine.memory_id()
    for name, text in {**files, "self/cgroup": own}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert (machine.memory_bytes(), machine.free_memory_bytes()) == (2 * GB, GB)
    assert machine.num_cores() == 1
    assert machine.memory_id() != unlimited_id, "a syncer outside the job has other memory"


@pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="needs Linux's tmpfs")
def test_files_on_tmpfs_are_in_memory() -> None:
    assert machine.is_in_memory(Path("/dev/shm/not/there")) and not machine.is_in_memory(
        Path("/proc")
    )
