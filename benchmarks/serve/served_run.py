"""`tessera serve` in a process of its own, and a client of its HTTP gateway."""

from __future__ import annotations

import contextlib
import http.client
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil

from benchmarks.testbed.cluster import BenchCluster

START_S = 900.0
ANSWER_S = 300.0
SETTINGS = ("telemetry.wandb=disabled", "telemetry.progress=lines", "layout.stages=4")


@dataclass
class Completion:
    """One answer, as a client sees it."""

    ids: list[int] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    """When each token came, by `time.perf_counter`."""
    routes: list[list[str]] = field(default_factory=list)


@dataclass
class ServedRun:
    """A run that answers."""

    process: subprocess.Popen[Any]
    cluster: BenchCluster
    address: str = ""
    options: dict[str, object] = field(default_factory=dict)
    """Further fields of each request."""

    def complete(
        self, prompt: Sequence[int], tokens: int, stops: Callable[[Completion], object] = lambda answer: False
    ) -> Completion:
        """Stream a greedy answer of exactly so many tokens. `stops` sees each part, and returns whether to hang up."""
        body: dict[str, object] = {"prompt": list(prompt), "max_tokens": tokens, "temperature": 0}
        body |= {"stream": True, "ignore_eos": True, "return_token_ids": True, **self.options}
        answer = Completion()
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=ANSWER_S)) as connection:
            connection.request("POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                if response.status != http.client.OK:
                    raise SystemExit(f"A request was refused: {response.read().decode()}")
                for line in response:
                    if line.startswith(b"data: {") and _take(json.loads(line[6:]), answer) and stops(answer):
                        break
        return answer

    def complete_all(self, prompts: Sequence[Sequence[int]], tokens: int) -> list[Completion]:
        """The same with one client for each prompt, all at once."""
        with ThreadPoolExecutor(len(prompts)) as clients:
            return list(clients.map(lambda prompt: self.complete(prompt, tokens), prompts))

    def wait(self, report: Path) -> bool:
        """Wait until the run with this report folder answers; return False if it ends or takes too long."""
        deadline = time.monotonic() + START_S
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError, ValueError):
                self.address = urlsplit(json.loads((report / "gateway.json").read_text())["url"]).netloc
                if self._is_healthy():
                    return True
            time.sleep(0.5)
        return False

    def _is_healthy(self) -> bool:
        """Whether a request would find a route."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=ANSWER_S)) as connection:
            connection.request("GET", "/health")
            return connection.getresponse().status == http.client.OK

    def participant(self, name: str) -> psutil.Process:
        """Return the process of a participant's MeshActor, which holds a lock in its folder."""
        for process in self.cluster.actors():
            with contextlib.suppress(psutil.Error):
                is_mesh_actor = "MeshActor" in " ".join(process.cmdline())
                if is_mesh_actor and any(name in part for one in process.open_files() for part in Path(one.path).parts):
                    return process
        raise SystemExit(f"{name} has no process.")

    def until_all_answer(self, participants: int) -> None:
        """Wait until routes have passed so many participants: a gateway is healthy with one replica of each stage."""
        seen: set[str] = set()
        deadline = time.monotonic() + START_S
        while len(seen) < participants and time.monotonic() < deadline:
            seen |= {name for answer in self.complete_all([[1]] * 8, 2) for name in answer.routes[0]}
            time.sleep(1)


def _take(chunk: dict[str, Any], answer: Completion) -> bool:
    """Add a chunk; return whether it has tokens."""
    if "error" in chunk:
        raise SystemExit(f"An answer has ended early: {chunk['error']}")
    if "tessera" in chunk:
        answer.routes.append(chunk["tessera"]["route"])
    ids = [token for choice in chunk["choices"] for token in choice.get("token_ids") or ()]
    answer.ids += ids
    answer.times += [time.perf_counter()] * len(ids)
    return bool(ids)


@contextlib.contextmanager
def served(cluster: BenchCluster, run_id: str, source: str, *settings: str) -> Iterator[ServedRun]:
    """Serve a model in four stages, and stop it at the end."""
    where = (f"ray.address={cluster.address}", f"telemetry.output={cluster.folder}", f"run_id={run_id}")
    command = [sys.executable, "-m", "orchestrator", "serve", source, *SETTINGS, *where, *settings]
    log = cluster.folder / f"{run_id}.log"
    with log.open("wb") as output:
        run = ServedRun(subprocess.Popen(command, stdout=output, stderr=output, stdin=subprocess.DEVNULL), cluster)
    try:
        if not run.wait(cluster.folder / run_id):
            raise SystemExit(f"{run_id} does not answer:\n{log.read_text()[-2000:]}")
        yield run
    finally:
        run.process.send_signal(signal.SIGTERM)
        run.process.wait(ANSWER_S)
