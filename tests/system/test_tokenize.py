"""`tessera tokenize` on a Ray cluster."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from benchmarks.testbed.netlab.lab import inside, lab, unavailable
from benchmarks.testbed.netlab.router import SiteConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.stored.shard_writer import write_shards
from orchestrator.run.local.local_cluster import worker_environment
from orchestrator.run.local.ray_privacy import private_environment
from tests.orchestrator.data.stored.corpora import TEXTS, files
from tests.system.conftest import HANGS_S, ROOT, Cluster, wait_for

pytestmark = pytest.mark.system
SMALL_SHARDS = """
import functools, sys
from orchestrator.cli import main
from orchestrator.run import tokenizing as tokenize
tokenize.write_shards = functools.partial(tokenize.write_shards, shard_tokens=2048)
sys.exit(main.main(sys.argv[1:]))
"""
HELD_BACK = """
import os, pathlib, time
from orchestrator.data.stored import shard_writer

def encode_lane(*given, encode=shard_writer.encode_lane, mark=os.environ["MARK"], **more):
    if os.environ.get("IS_DOOMED"):  # it has written its files, and dies before it can say so
        encode(*given, **more)
        pathlib.Path(mark).touch()
        time.sleep(1200)
    deadline = time.monotonic() + 1200
    while not os.path.exists(mark) and time.monotonic() < deadline:  # so that the second node gets a task
        time.sleep(0.1)
    return encode(*given, **more)

shard_writer.encode_lane = encode_lane
"""


def test_tasks_name_a_bad_row_and_write_the_shards_of_one_process(cluster: Cluster, tmp_path: Path) -> None:
    source = tmp_path / "rows.jsonl"
    data = DataConfig(str(source), tokenizer="bpe", vocab_size=300, cache=str(tmp_path / "cache"))
    lines = "".join(json.dumps(row) + "\n" for row in TEXTS * 2)

    def tokenize(url: Path) -> subprocess.CompletedProcess[str]:
        settings = ["data.tokenizer=bpe", "data.vocab_size=300", f"data.cache={data.cache}"]
        command = [sys.executable, "-c", SMALL_SHARDS, "tokenize", str(source), str(url), *settings]
        variables = os.environ | {"RAY_ADDRESS": cluster.address}  # as `ray job submit` sets them
        variables["RAY_JOB_CONFIG_JSON_ENV_VAR"] = json.dumps({"metadata": {"job_submission_id": "tokenize"}})
        return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=HANGS_S)

    source.write_text(lines + '{"text": 1}\n')
    refused = tokenize(tmp_path / "refused")
    assert refused.returncode == 2 and "has no text in the field" in refused.stderr, refused.stderr
    assert "Traceback" not in refused.stderr

    source.write_text(lines)
    done = tokenize(tmp_path / "spread")
    assert done.returncode == 0 and "Running as tasks of a Ray cluster" in done.stdout, done.stdout + done.stderr
    write_shards(data, str(tmp_path / "alone"), shard_tokens=2048)
    assert files(str(tmp_path / "spread")) == files(str(tmp_path / "alone"))


def kill(process: subprocess.Popen[bytes]) -> None:
    """End a process and all that it has started, as a power cut would."""
    with contextlib.suppress(psutil.Error):
        for member in (*psutil.Process(process.pid).children(recursive=True), process):
            with contextlib.suppress(psutil.Error):
                member.kill()
    process.wait()


def test_two_nodes_of_which_one_is_killed_write_the_shards_of_one_process(no_forks: None, tmp_path: Path) -> None:
    """Both nodes are in one network namespace, since Ray has no second node on 127.0.0.1."""
    if why := unavailable():
        pytest.skip(why)
    source = tmp_path / "rows.jsonl"
    source.write_text("".join(json.dumps(row) + "\n" for row in TEXTS * 4))
    ids = tmp_path / "train.bin"
    ids.write_bytes(bytes(byte for token in range(9000) for byte in (token % 251, 0)))
    mark = tmp_path / "the second node has a task"
    log = tmp_path / "output.txt"
    site = SiteConfig("lab", f"tst{os.getpid()}", "198.51.100.1", 100, 100, 1)
    head = f"{site.address}:6379"
    with lab(site), tempfile.TemporaryDirectory(prefix="tt-", dir="/tmp") as temp, contextlib.ExitStack() as stack:
        output = stack.enter_context(log.open("ab"))
        shared = os.environ | worker_environment() | private_environment(tmp_path / "home")
        shared |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32), "RAY_TMPDIR": temp}
        shared |= {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1", "PYTHONUNBUFFERED": "1", "MARK": str(mark)}

        def start(*arguments: object, **variables: str) -> subprocess.Popen[bytes]:
            command = inside(site.namespace, *map(str, arguments))
            process = subprocess.Popen(command, cwd=ROOT, env=shared | variables, stdout=output, stderr=output)
            stack.callback(lambda: process.poll() is not None or kill(process))
            return process

        def start_node(*options: str, **variables: str) -> subprocess.Popen[bytes]:
            before = log.read_text().count("Ray runtime started")
            options += "--block", "--num-cpus=1", f"--node-ip-address={site.address}", f"--object-store-memory={2**27}"
            node = start("-m", "ray.scripts.scripts", "start", "--disable-usage-stats", *options, **variables)
            wait_for(lambda: log.read_text().count("Ray runtime started") > before or node.poll() is not None, "a node")
            assert node.poll() is None, log.read_text()
            return node

        def tokenize(source: Path, url: str) -> subprocess.Popen[bytes]:
            settings = f"ray.address={head}", f"data.cache={tmp_path / 'cache'}"
            return start("-c", HELD_BACK + SMALL_SHARDS, "tokenize", source, tmp_path / url, *settings)

        start_node("--head", "--include-dashboard=false")
        second = start_node(f"--address={head}", "--dashboard-agent-listen-port=0", IS_DOOMED="1")
        job = tokenize(source, "spread")
        wait_for(lambda: mark.exists() or job.poll() is not None, "a task on the second node")
        assert job.poll() is None, log.read_text()
        kill(second)
        assert job.wait(HANGS_S) == 0 and "a Ray cluster with 2 CPUs" in log.read_text(), log.read_text()
        assert tokenize(ids, "spread ids").wait(HANGS_S) == 0, log.read_text()
    for given, url in ((source, "spread"), (ids, "spread ids")):
        alone = str(tmp_path / f"{url} alone")
        write_shards(DataConfig(str(given), cache=str(tmp_path / "cache")), alone, shard_tokens=2048)
        assert files(str(tmp_path / url)) == files(alone)
