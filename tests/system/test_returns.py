"""All processes are killed at once; participants leave on SIGTERM and on the preemption notice of a spot instance.

tests/integration covers the policies for a lost stage.
"""

from __future__ import annotations

import contextlib
import http.server
import os
import re
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from benchmarks.testbed.cluster import BenchCluster
from benchmarks.testbed.verify import find_problems
from tests.system.conftest import HANGS_S, Cluster, committed, committed_steps, wait_for
from tests.system.runs import EXACT, details, event_fields, good

pytestmark = pytest.mark.system

SETTINGS = [
    *EXACT,
    "layout.stages=2",
    "layout.max_model_share=0.7",
    "emulate.tokens_per_s=1000",
    "train.local_snapshot_interval=4",
]


def test_a_run_continues_from_local_snapshots_after_all_processes_are_killed(cluster: Cluster, tmp_path: Path) -> None:
    """Votes, snapshots and addresses are on the local disks. The snapshots are newer than the last checkpoint."""
    bench = cluster.bench
    settings = [*SETTINGS, "layout.replicas=1", "train.steps=16", "codec.name=quantized"]
    reference = cluster.reference(*settings, run_id="returns-plain")
    saving = [f"checkpoint.url={tmp_path}", "checkpoint.interval=6", "checkpoint.keep_last=9"]
    running = bench.start("simulate", [*settings, *saving], "returns")
    wait_for(lambda: committed(bench.folder, "returns") >= 9, "step 9", of=running)
    for process in bench.actors():
        with contextlib.suppress(psutil.Error):  # it may have died with another one
            process.kill()
    running.communicate(timeout=HANGS_S)
    report = bench.read_report("returns")
    assert find_problems(report, reference, 16, 4) == []
    step, commit = max((rollback["step"], rollback["commit"]) for rollback in event_fields(report, "returned"))
    assert commit % 4 == 0 and report["totals"]["steps_lost"] == step - commit > 0
    assert {row["step"]: row["era"] for row in report["steps"]} == {n: int(n >= commit) for n in range(16)}
    whole = good(tmp_path)
    earlier = [name for name in whole if name.startswith("t0000-")]
    assert whole[0] == "t0001-c0000000016" and earlier, "the rollback begins another timeline"
    assert bench.count_orphans() == 0


class Metadata(http.server.BaseHTTPRequestHandler):
    """A cloud's metadata service that can announce a preemption."""

    notice = threading.Event()

    def do_GET(self) -> None:
        """Answer like Google Cloud."""
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"TRUE" if self.notice.is_set() else b"FALSE")

    def log_message(self, *given: Any) -> None:
        """Log nothing."""


@pytest.fixture
def metadata() -> Iterator[str]:
    """URL of the metadata service."""
    Metadata.notice.clear()
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Metadata) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def after(bench: BenchCluster, run_id: str, steps: int, what: Callable[[], None]) -> None:
    """Call a function once this many steps are committed."""

    def watch() -> None:
        wait_for(lambda: committed(bench.folder, run_id) >= steps, f"step {steps} of {run_id}")
        what()

    threading.Thread(target=watch, daemon=True).start()


def test_participants_leave_on_sigterm_and_on_a_preemption_notice(cluster: Cluster, metadata: str) -> None:
    """All participants get the notice. One of each stage leaves; the last ones stay because the run needs them.

    A driver that replaces participants would move the run to other nodes instead. With a scheduled fault, it does not.
    """
    bench = cluster.bench
    settings = [*SETTINGS, "layout.replicas=2", "train.steps=44"]
    reference = cluster.reference(*settings, run_id="spot-plain")

    def term() -> None:
        pid = next(one.pid for one in bench.actors() if "MeshActor" in one.cmdline()[0])
        os.kill(pid, signal.SIGTERM)

    def term_and_then_notice() -> None:
        term()

        def has_left() -> bool:  # it waits some seconds for a signal to the driver
            return len(committed_steps(bench.folder, "spot")[-1]["stages"]) == 3

        wait_for(has_left, "a step of three participants")
        Metadata.notice.set()

    after(bench, "spot", 6, term_and_then_notice)
    cloud = ["mesh.preemption_notice=gcp", f"mesh.preemption_url={metadata}"]
    report = bench.run("simulate", [*settings, *cloud, "faults=[slow stage-0 x2 1s at step 1]"], "spot", HANGS_S)
    assert find_problems(report, reference, 44, 4) == []
    sizes = [len(step["stages"]) for step in report["steps"]]
    assert sizes[0] == 4 and 3 in sizes
    assert sorted(report["steps"][-1]["stages"].values()) == [0, 1]
    left = [event for event in report["events"] if event["kind"] == "left" and "reason" in event["data"]]
    first, second = dict.fromkeys(event["participant"] for event in left)
    requests = event_fields(report, "leaving")
    assert requests[0]["participant"] == first and "SIGTERM" in requests[0]["reason"]
    assert sum("gcp takes this spot instance back" in request["reason"] for request in requests) == 3
    named = re.compile(rf"\b({first}|{second})\b")
    assert not [text for kind in ("suspect", "dead", "lost") for text in details(report, kind) if named.search(text)]
    assert bench.count_orphans() == 0
