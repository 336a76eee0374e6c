"""A job as in docs/howto/ray_cluster.md: seen in Ray's state API and in Prometheus, and stopped."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.parse
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
import yaml

import tessera
from actors.limits.upload_meter import UploadMeter
from actors.shards.priority import SHARD_NICENESS
from benchmarks.testbed.netlab.club import CONSENT
from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.run.local.ray_privacy import private_environment, use_token
from tests.checkpoint.support.seaweed import URL
from tests.ports import free_ports
from tests.system.conftest import HANGS_S, PACED, ROOT, SMALL, committed, wait_for
from tests.system.ray_watch import niceness, ray_servers

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("no_forks")]

RUN = "night-run"
RAY = str(Path(sys.executable).with_name("ray"))
SETTINGS = [*SMALL, "layout.replicas=1", "train.steps=100000", "train.validate_every=0", "telemetry.wandb=offline"]
SETTINGS += PACED
NOT_UPLOADED = (".venv/x", "kept/t0000-c0000000020/stage", "invitation/owner/owner.key")


@dataclass(frozen=True)
class Head:
    """A Ray cluster that requires a token."""

    folder: Path
    process: psutil.Process
    port: int
    """Of its dashboard and job server."""
    servers: list[psutil.Process]
    """Ray's own processes. A test fails when one of them ends."""

    @property
    def url(self) -> str:
        """Of its dashboard and job server."""
        return f"http://127.0.0.1:{self.port}"

    @property
    def discovery(self) -> Path:
        """The file in which Ray lists its metrics endpoints."""
        return self.folder / "ray" / "prom_metrics_service_discovery.json"


@contextlib.contextmanager
def started(command: list[str], folder: Path, **variables: str) -> Iterator[psutil.Process]:
    """Run a server until the block ends, then end it and all its children."""
    with (folder / f"{Path(command[0]).name}.log").open("wb") as log:
        # Linux divides the processor among sessions, and Ray ends if other tests starve its start.
        where = {"cwd": folder, "env": os.environ | variables, "start_new_session": True}
        server = subprocess.Popen(command, stdout=log, stderr=log, **where)
    process = psutil.Process(server.pid)
    try:
        yield process
    finally:
        family = [*process.children(recursive=True), process]
        for number in (signal.SIGTERM, signal.SIGKILL):
            for one in family:
                with contextlib.suppress(psutil.NoSuchProcess):
                    one.send_signal(number)
            _, family = psutil.wait_procs(family, timeout=5)
        server.wait()


@pytest.fixture
def head(monkeypatch: pytest.MonkeyPatch) -> Iterator[Head]:
    with started_head(RAY, monkeypatch) as running:
        yield running


@contextlib.contextmanager
def started_head(ray: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Head]:
    """Ray opens its folder to all users, so it is inside a private one. Paths of sockets must be short."""
    use_token()
    monkeypatch.delenv("RAY_worker_niceness", raising=False)
    gcs, port, agent, client = free_ports(4)
    with tempfile.TemporaryDirectory(prefix="tj-", dir="/tmp", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        options = [
            "--node-ip-address=127.0.0.1",
            f"--port={gcs}",
            f"--dashboard-port={port}",
            f"--dashboard-agent-listen-port={agent}",
            f"--ray-client-server-port={client}",
            f"--object-store-memory={128 << 20}",
        ]
        variables = {
            **private_environment(folder),
            "PYTHONUNBUFFERED": "1",
            "RAY_TMPDIR": str(folder),
            "RAY_metrics_report_interval_ms": "1000",
            "RAY_JOB_STOP_WAIT_TIME_S": "30",
        }
        with started([ray, "start", "--head", "--block", *options], folder, **variables) as process:
            log = folder / "ray.log"

            def has_started() -> bool:
                """The job server answers earlier, when the start of the node can still fail."""
                assert process.status() != psutil.STATUS_ZOMBIE, f"`ray start` has failed:\n{log.read_text()}"
                return "Ray runtime started" in log.read_text()

            wait_for(has_started, "the start of Ray")
            yield Head(folder, process, port, [process, *ray_servers(process.pid)])
            sys.stdout.write(log.read_text()[-2000:])  # after a failure, it says which of Ray's processes has died


def submit(head: Head, working_folder: Path) -> None:
    """Run the `ray job submit` of docs/howto/ray_cluster.md with a small model."""
    page = (ROOT / "docs" / "howto" / "ray_cluster.md").read_text()
    found = re.search(r"^ray (job submit .*cluster.yaml)$", page.replace("\\\n", ""), re.MULTILINE)
    assert found
    options, _, entrypoint = found[1].replace("http://127.0.0.1:8265", head.url).partition(" -- ")
    options += f""" --no-wait --submission-id={RUN} --runtime-env-json '{{"env_vars": {{"PYTHONPATH": "/more"}}}}'"""
    command = [RAY, *shlex.split(options), "--", *shlex.split(entrypoint)]
    done = subprocess.run([*command, *SETTINGS], cwd=working_folder, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stderr


@contextlib.contextmanager
def prometheus(head: Head) -> Iterator[str]:
    """Start a Prometheus server with the project's file; yield its URL, which is empty if it is not installed."""
    if not (program := shutil.which("prometheus")):
        yield ""
        return
    text = (ROOT / "cluster_configs" / "prometheus.yml").read_text()
    config = yaml.safe_load(text.replace("/tmp/ray/prom_metrics_service_discovery.json", str(head.discovery)))
    config["global"]["scrape_interval"] = "1s"
    (head.folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    (head.folder / "ray_auth_token").write_text(os.environ["RAY_AUTH_TOKEN"])
    (port,) = free_ports(1)
    options = [f"--web.listen-address=127.0.0.1:{port}", f"--storage.tsdb.path={head.folder / 'tsdb'}"]
    with started([program, f"--config.file={head.folder / 'prometheus.yml'}", *options], head.folder):
        yield f"http://127.0.0.1:{port}"


def exports_the_loss(head: Head, server: str) -> bool:
    """Whether Prometheus knows the run's loss. Without a server, look at the endpoints that it would read."""
    if server:
        query = urllib.parse.urlencode({"query": f'ray_tessera_loss{{run="{RUN}"}}'})
        return '"metric":{' in fetch(f"{server}/api/v1/query?{query}")
    targets = json.loads(head.discovery.read_text())[0]["targets"]
    pages = "\n".join(fetch(f"http://{target}/metrics") for target in targets)
    return re.search(rf'^ray_tessera_loss{{.*run="{RUN}"', pages, re.MULTILINE) is not None


def fetch(url: str) -> str:
    """Return a page; empty if the server does not answer or refuses."""
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {os.environ['RAY_AUTH_TOKEN']}"})
    with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=5) as answer:
        return str(answer.read(), "utf-8")
    return ""


def processes(head: Head) -> list[str]:
    """Return the command lines of the run's processes: driver, participants and shards."""
    lines = []
    for process in head.process.children(recursive=True):
        with contextlib.suppress(psutil.Error):  # it has ended
            lines.append(" ".join(process.cmdline()))
    return [line for line in lines if re.search(r"-m orchestrator|^ray::(Mesh|Shard)Actor", line)]


def with_torch(head: Head) -> list[str]:
    """Return the titles of the cluster's processes that have loaded torch."""
    found = []
    for process in head.process.children(recursive=True):
        with contextlib.suppress(psutil.Error, OSError):  # it has ended
            if "libtorch" in Path(f"/proc/{process.pid}/maps").read_text():
                found.append(process.cmdline()[0].strip().partition(".")[0])
    return found


@pytest.mark.always
def test_a_job_is_found_by_its_name_and_leaves_nothing_when_it_is_stopped(head: Head) -> None:
    working_folder = head.folder / "sources"
    shutil.copytree(
        ROOT, working_folder, ignore=shutil.ignore_patterns(".git", ".venv", "tests", ".*_cache", "outputs")
    )
    for name in NOT_UPLOADED:
        (working_folder / name).parent.mkdir(parents=True)
        (working_folder / name).write_text("large or secret")

    from ray.job_submission import JobStatus, JobSubmissionClient
    from ray.util.state import list_actors, list_placement_groups

    def client() -> JobSubmissionClient | None:
        with contextlib.suppress(ConnectionError):
            return JobSubmissionClient(head.url)
        return None

    def actors() -> list[str]:
        found = list_actors(address=head.url, filters=[("ray_namespace", "=", "tessera"), ("state", "=", "ALIVE")])
        return sorted(actor.name for actor in found)

    def trains(server: str) -> bool:
        jobs = JobSubmissionClient(head.url)
        assert not jobs.get_job_status(RUN).is_terminal(), f"the job has ended:\n{jobs.get_job_logs(RUN)}"
        return exports_the_loss(head, server)

    with prometheus(head) as server:
        wait_for(lambda: client() is not None, "the job server")
        submit(head, working_folder)
        wait_for(lambda: trains(server), "the first loss in Prometheus", 0.5)
    names = actors()
    assert {name.rpartition("/")[0] for name in names if name.count("/") == 3} == {
        f"tessera/{RUN}/stage-{stage}" for stage in range(2)
    }
    assert len(names) == 5, "each participant has one shard, and one actor copies the checkpoints"
    assert len(processes(head)) >= 5
    assert with_torch(head) == ["ray::ShardActor"] * 2, "neither the driver nor a mesh process imports it"
    own = os.nice(0)
    assert niceness(head.process.pid) == {"ray::MeshActor": {own}, "ray::ShardActor": {max(own, SHARD_NICENESS)}}
    (unpacked,) = (head.folder / "ray/session_latest/runtime_resources/working_dir_files").glob("_ray_pkg_*/")
    assert (unpacked / "orchestrator").exists()
    assert [name for name in NOT_UPLOADED if (unpacked / name).exists()] == []

    jobs = JobSubmissionClient(head.url)
    assert jobs.stop_job(RUN)
    wait_for(lambda: jobs.get_job_status(RUN).is_terminal(), "the end of the job")
    assert jobs.get_job_status(RUN) == JobStatus.STOPPED
    report = json.loads((head.folder / "tessera" / RUN / "report.json").read_text())
    assert report["totals"]["outcome"] == "stopped"
    assert [event["data"]["submission_id"] for event in report["events"] if event["kind"] == "job"] == [RUN]
    assert "Traceback" not in jobs.get_job_logs(RUN)
    wait_for(lambda: not actors() and not processes(head), "the end of all actors and processes")
    [store] = (head.folder / "tessera" / "models").iterdir()
    assert newest_good(Store.open(str(store)))[0].id.commit >= committed(head.folder / "tessera", RUN)
    assert not (store / ".nodes").exists()
    assert [group for group in list_placement_groups(address=head.url) if group.state != "REMOVED"] == []


def test_two_people_with_a_bucket_are_hosted_by_a_job_and_then_from_python(seaweed, head, tmp_path, monkeypatch):
    """The guest has a key with the guide's policy, limits its traffic, and learns the endpoint from the host."""
    from ray.job_submission import JobSubmissionClient

    seaweed.use(monkeypatch, "owner")
    (port, closed), output = free_ports(2), tmp_path / "outputs"
    settings = [one for one in SMALL if "max_model_share" not in one]
    settings += [*PACED, "train.steps=30", f"telemetry.output={output}"]
    settings += [f"checkpoint.url={URL}", "checkpoint.interval=15"]
    command = [sys.executable, "-m", "orchestrator"]
    host = [*command, "host", "--name", "Olga", "--address", "127.0.0.1", "--port", str(port), *settings]
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "Olga"))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    unit = subprocess.check_output([*host, "--service"], text=True)
    (entrypoint,) = re.findall("^ExecStart=(.*)", unit, re.MULTILINE)
    variables = {key: value for key, value in os.environ.items() if key.startswith(("AWS_", "XDG_", "PYTHONPATH"))}
    jobs = JobSubmissionClient(head.url)
    job = jobs.submit_job(entrypoint=entrypoint, runtime_env={"env_vars": variables})

    def running():
        assert not jobs.get_job_status(job).is_terminal(), jobs.get_job_logs(job)
        return jobs.get_job_logs(job)

    wait_for(lambda: "tessera ticket" in running(), "the host", every=1)
    printed = subprocess.check_output([*command, "ticket", "--name", "Ada"], text=True)
    (ticket,) = re.findall(r"tessera1-[\w-]+", printed)
    guest = {"XDG_STATE_HOME": str(tmp_path / "Ada"), "AWS_ACCESS_KEY_ID": "guest", "AWS_ENDPOINT_URL": ""}
    # If the endpoint did not arrive, this keeps the guest from asking Amazon.
    guest["FSSPEC_S3"] = json.dumps({"config_kwargs": {"proxies": {"https": f"http://127.0.0.1:{closed}"}}})
    with started([*command, "join", ticket, "--up", "2mbit", "--gb-per-day", "1"], tmp_path, **guest) as ada:
        (log,) = tmp_path.glob(f"{Path(sys.executable).name}.log")
        wait_for(lambda: bool(CONSENT.search(log.read_text())), "the list of founders", every=1)
        approve = [*command, "trustee", "approve", "--request", CONSENT.search(log.read_text())[1]]
        subprocess.run(approve, env=os.environ | guest, check=True)

        def trains():
            assert running() and ada.status() != psutil.STATUS_ZOMBIE, next(tmp_path.glob("*.log")).read_text()
            return committed(output, "club") >= 3

        wait_for(trains, "three steps", every=1)
        jobs.stop_job(job)
        wait_for(lambda: jobs.get_job_status(job).is_terminal() and not processes(head), "the end of the job", every=1)
        assert committed(output, "club") < 30
        result = tessera.host(None, settings)
    report = json.loads((output / "club" / "report.json").read_text())
    assert result.outcome == "finished" and [one["step"] for one in report["steps"]] == list(range(30))
    assert report["max_group_share"] == pytest.approx(0.5, abs=1e-3)
    subprocess.run([*command, "verify", output / "club"], check=True, timeout=HANGS_S)
    last, _ = newest_good(store := Store.open(URL))
    saved = sum(file.size for path, file in store.files(last.id.folder).items() if "Ada" in path)
    (count,) = (tmp_path / "Ada").rglob("uploaded-bytes")
    assert last.id.commit == 30 and 0 < saved <= UploadMeter(count, 0).total()
    assert "cannot delete checkpoints" in next(tmp_path.glob("*.log")).read_text()
