"""A process is judged by the least limit along the path of its own cgroup."""

import os
from types import SimpleNamespace

import psutil
import pytest

from actors.shards.memory_fit import free_memory
from orchestrator.config import home_threads
from orchestrator.run.doctor.machine import check_memory, check_processor
from sharding import limits
from sharding.accelerators import accelerator

GB = 10**9
JOB = "system.slice/slurmstepd.scope/job_7"
TASK = f"{JOB}/step_0/user/task_0"
V1_JOB = "slurm/uid_5/job_7"
NO_V1_LIMIT = 9223372036854771712


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Return a function that gives this process cgroups on a node with 96 logical cores and 500 GB."""

    def make(own, files):
        (tmp_path / "own").write_text(own)
        for name, value in files.items():
            (tmp_path / "cgroup" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "cgroup" / name).write_text(f"{value}\n")

    monkeypatch.setattr(limits, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(limits, "CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(home_threads, "CPU_QUOTA", tmp_path / "cgroup" / "cpu.max")
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: range(96), raising=False)
    monkeypatch.setattr(psutil, "cpu_count", lambda logical: 48)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=500 * GB, total=512 * GB))
    return make


CASES = {
    "slurm": (
        f"0::/{TASK}\n",
        {f"{JOB}/memory.max": 14 * GB, f"{TASK}/memory.max": "max", f"{TASK}/cpu.max": "max 100000"},
        (96, 14, 14),
    ),
    "the least is in the middle": (
        "0::/a/b/c\n",
        {"a/memory.max": 9 * GB, "a/b/memory.max": GB, "a/b/c/memory.max": 4 * GB}
        | {"a/cpu.max": "800000 100000", "a/b/cpu.max": "50000 100000", "a/b/c/cpu.max": "400000 100000"},
        (1, 1, 1),
    ),
    "neighbours have used up a larger limit": (
        "0::/a/b\n",
        {"a/memory.max": 20 * GB, "a/memory.current": 19 * GB, "a/memory.stat": f"anon 5\ninactive_file {2 * GB}"}
        | {"a/b/memory.max": 8 * GB, "a/b/memory.current": GB},
        (96, 8, 3),
    ),
    "another job's limit": ("0::/a\n", {"a/memory.max": "max", "b/memory.max": GB}, (96, 512, 500)),
    "systemd's MemoryHigh": ("0::/a:b\n", {"a:b/memory.max": "max", "a:b/memory.high": 6 * GB}, (96, 6, 6)),
    "more than the node has": ("0::/a\n", {"a/memory.max": 900 * GB, "a/cpu.max": "999 1"}, (96, 512, 500)),
    "v1": (
        f"4:memory:/{V1_JOB}/step_0\n3:cpuset:/other\n2:cpuacct,cpu:/{V1_JOB}\n0::/\n",
        {
            "memory/memory.limit_in_bytes": NO_V1_LIMIT,
            f"memory/{V1_JOB}/memory.limit_in_bytes": 14 * GB,
            f"memory/{V1_JOB}/memory.usage_in_bytes": 9 * GB,
            f"memory/{V1_JOB}/memory.stat": f"inactive_file 0\ntotal_inactive_file {5 * GB}",
            f"memory/{V1_JOB}/step_0/memory.limit_in_bytes": NO_V1_LIMIT,
            "cpuacct,cpu/cpu.cfs_quota_us": -1,
            "cpuacct,cpu/cpu.cfs_period_us": 100000,
            f"cpuacct,cpu/{V1_JOB}/cpu.cfs_quota_us": 350000,
            f"cpuacct,cpu/{V1_JOB}/cpu.cfs_period_us": 100000,
        },
        (3, 14, 10),
    ),
    "a container is told the host's path": (
        "4:memory:/docker/abc/inner\n",
        {"memory/memory.limit_in_bytes": 8 * GB, "memory/inner/memory.limit_in_bytes": 2 * GB},
        (96, 2, 2),
    ),
    "outside its namespace": ("0::/../x\n", {"../x/memory.max": GB}, (96, 512, 500)),
    "unreadable": ("nonsense", {"memory.max": "", "cpu.max": "5 0"}, (96, 512, 500)),
}


@pytest.mark.parametrize(("own", "files", "expected"), CASES.values(), ids=CASES)
def test_the_least_limit_along_the_own_path_counts(node, own, files, expected):
    node(own, files)
    assert (limits.allowed_cores(), limits.total_memory() / GB, limits.available_memory() / GB) == expected


def test_a_system_without_cgroups_has_the_whole_machine(node):
    assert (limits.allowed_cores(), limits.usable_cores(), limits.available_memory()) == (96, 48, 500 * GB)


def test_doctor_memory_check_and_threads_see_the_share_of_a_job(node):
    node(f"0::/{TASK}\n", {f"{JOB}/memory.max": 14 * GB, f"{JOB}/cpu.max": "400000 100000"})
    assert free_memory().machine == 14 * GB
    assert accelerator("cpu").memory() == (14 * GB, 14 * GB)
    assert next(check_memory()).text.startswith("14")
    assert next(check_processor()).text.startswith("4 cores")
    assert home_threads.usable_cores() == 4
