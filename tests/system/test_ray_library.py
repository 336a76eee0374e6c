"""What users of their own Ray cluster see: a job in the dashboard and in its log, Ray Data, and Ray Tune."""

import contextlib
import gzip
import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest

from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.run.local.local_cluster import LocalCluster
from tests.offline_wandb import offline_rows
from tests.system.conftest import HANGS_S, PACED, ROOT, SMALL, committed, wait_for
from tests.system.node_runs import words_of_clubs
from tests.system.test_ray_job import fetch

pytestmark = pytest.mark.system

SETTINGS = [
    *SMALL,
    *PACED,
    "run_id=watched",
    "layout.stages=2",
    "layout.replicas=1",
    "local.overrides=[{who: stage-0/0, tensor_parallel: 2}]",
    "churn=[join at step 1]",
    "train.steps=100000",
    "telemetry.profile_steps=[2,3]",
    "telemetry.wandb=offline",
    "telemetry.verbose=true",
]


@pytest.fixture
def jobs(no_forks, monkeypatch):
    """The client of a cluster with a dashboard, on which a stopped job has no time to wait for its checkpoint."""
    from ray.job_submission import JobSubmissionClient

    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # so that what the cluster sets is undone
    monkeypatch.setenv("RAY_worker_register_timeout_seconds", "600")
    with contextlib.closing(LocalCluster(dashboard=True, object_store_mb=100)) as cluster:
        yield JobSubmissionClient(cluster.address)


def shown_actors(url):
    """Return what the dashboard's page of actors has of ours, each with the last line of its log."""
    actors = json.loads(fetch(f"{url}/logical/actors") or "{}").get("data", {}).get("actors", {}).values()
    ours = [actor for actor in actors if actor["name"].startswith("tessera/") and actor["state"] == "ALIVE"]
    logs = [fetch(f"{url}/api/v0/logs/file?actor_id={actor['actorId']}&suffix=out&lines=1") for actor in ours]
    return [actor | {"log": log.strip()} for actor, log in zip(ours, logs, strict=True)]


def lowest_step(actors):
    steps = [re.search(r"stage \d, .*layers \d-\d.*, step (\d+)$", actor["log"]) for actor in actors]
    return min((int(found[1]) if found else 0 for found in steps), default=0)


def test_a_job_shows_its_parts_its_traces_and_its_last_checkpoint_and_says_nothing_of_clubs(jobs, tmp_path):
    url = jobs.get_address()
    tessera = [sys.executable, "-m", "orchestrator"]
    places = [f"telemetry.output={tmp_path}", f"checkpoint.url={tmp_path}/kept"]
    job = jobs.submit_job(
        entrypoint=shlex.join(["RAY_JOB_STOP_WAIT_TIME_S=0", *tessera, "simulate", *SETTINGS, *places])
    )

    def log():
        text = jobs.get_job_logs(job)
        assert not jobs.get_job_status(job).is_terminal(), text
        return text

    def status():
        return subprocess.run([*tessera, "status", "watched"], cwd=ROOT, capture_output=True, text=True).stdout

    wait_for(lambda: "has joined" in log() and "traces of step 3" in log(), "the newcomer and the traces", every=1)
    first_lines = log().partition("step 1/")[0]
    for line in ("2 stages x 1 replica", "stage-0: tensor parallel 2, data parallel 1, ZeRO 1, fp32", "dense (fp32)"):
        assert line in first_lines
    traces = sorted((tmp_path / "watched/traces").glob("step-2-*"))
    assert {re.sub(r"-[a-z]+-[a-z]+-rank", "", path.name) for path in traces} == {
        f"step-2-stage-{place}.pt.trace.json.gz" for place in ("0-0", "0-1", "1-0")
    }
    for path in traces:
        assert {"aten::mm", "update"} <= {
            one.get("name") for one in json.loads(gzip.decompress(path.read_bytes()))["traceEvents"]
        }

    step = committed(tmp_path, "watched")
    wait_for(lambda: log() and lowest_step(shown_actors(url)) > step, "a later step in the log of each actor", every=2)
    actors = shown_actors(url)
    assert len(actors) == 7
    assert {actor["reprName"] for actor in actors} >= {
        "began in stage 0, embedding + layers 0-1, ranks 0-1",
        "stage 0, embedding + layers 0-1, rank 1 of 2 (data 0, tensor 1)",
        "stage 1, layers 2-3 + head, rank 0 of 1",
    }

    said = [status()]
    unwrapped = " ".join(said[0].split())  # where a line breaks depends on the figures in it
    assert "2 x CPU, fp32, tensor parallel 2, data parallel 1, ZeRO 1" in unwrapped and "dense (fp32)" in unwrapped
    majority = [actor["pid"] for actor in actors if actor["actorClass"] == "MeshActor"][:2]
    try:
        for pid in majority:
            os.kill(pid, signal.SIGSTOP)
        wait_for(lambda: "1 of 3 participants are here" in log(), "the pause", every=1)
        said.append(status())
    finally:
        for pid in majority:
            os.kill(pid, signal.SIGCONT)
    step = committed(tmp_path, "watched")
    wait_for(lambda: log() and committed(tmp_path, "watched") > step + 1, "further steps", every=1)

    jobs.stop_job(job)
    wait_for(lambda: "\nModel: " in jobs.get_job_logs(job), "the last lines", every=1)
    wait_for(lambda: not shown_actors(url), "the end of the participants", every=1)
    kept, _ = newest_good(Store.open(f"{tmp_path}/kept"))
    assert kept.id.commit > step and f"(step {kept.id.commit}, " in jobs.get_job_logs(job).partition("\nModel: ")[2]
    assert any({"mfu", "peak_memory_bytes", "participants"} <= row.keys() for row in offline_rows(tmp_path))
    page = re.sub(r"<(style|script).*?</\1>", "", (tmp_path / "watched/report.html").read_text(), flags=re.DOTALL)
    lines = "\n".join([jobs.get_job_logs(job), *said, page]).splitlines()
    assert words_of_clubs(lines) == []


def run_program(cluster, folder, *arguments):
    """Return what a program prints on the tests' cluster, in whose place `ray start` would be."""
    environment = os.environ | {"RAY_ADDRESS": cluster.address, "XDG_CACHE_HOME": str(folder / "cache")}
    environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=HANGS_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_example_trains_on_a_ray_dataset_and_still_has_its_connection(cluster, tmp_path):
    output = run_program(cluster, tmp_path, ROOT / "examples/ray_data.py", *SMALL, "train.steps=8")
    first, last = map(float, re.search(r"from (\S+) to (\S+) on 20,000 rows", output).groups())
    assert last < first
    (written,) = tmp_path.glob("cache/**/squares-*.jsonl")
    assert [json.loads(line)["text"].split()[0] for line in written.read_text().splitlines()] == list(
        map(str, range(20_000))
    )


OWN_CONNECTIONS = """
import os, sys, ray, tessera
address = os.environ.pop("RAY_ADDRESS")

def numbers():
    ray.init(address)
    return ray.data.from_items([{"text": f"number {number}"} for number in range(2000)])

tessera.register("source", "numbers", numbers)
settings = [*sys.argv[1:], "data.source=part:numbers", "layout.stages=1", "layout.replicas=1", "train.steps=2"]
first = tessera.train(None, settings)
ray.init(address)
in_memory = ray.data.from_items([{"text": f"number {number}"} for number in range(2000)])

def rows():
    ray.init(address)
    return (row["text"] for row in in_memory.iter_rows())

tessera.register("source", "numbers", rows)
assert tessera.train(None, settings).losses == first.losses
print(in_memory.count())
"""


def test_a_source_may_connect_to_ray_itself_and_may_use_the_programs_objects(cluster, tmp_path):
    assert run_program(cluster, tmp_path, "-c", OWN_CONNECTIONS, *SMALL).splitlines()[-1] == "2000"


def test_the_example_sweeps_with_two_trials_side_by_side(cluster, tmp_path):
    output = run_program(cluster, tmp_path, ROOT / "examples/ray_tune.py", *SMALL, "train.steps=8")
    assert "The best of 2 trials has {'optimizer.lr': 0.003}" in output
    reports = [json.loads(path.read_text()) for path in tmp_path.glob("outputs/*/report.json")]
    assert [report["totals"]["outcome"] for report in reports] == ["finished"] * 2
