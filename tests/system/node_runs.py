"""A `tessera train` on a Ray cluster of several nodes, which a test lets come and go."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.system.conftest import HANGS_S, ROOT, SMALL, committed_steps, wait_for
from tests.system.fork_server import FORKED

RUN = "nodes"
TRAINING = [
    *SMALL,
    "train.validate_every=0",
    "codec.name=dense",
    "optimizer.name=sgd",
    "optimizer.lr=0.05",
    "optimizer.schedule=constant",
    "optimizer.warmup_steps=0",
]
"""Its losses do not depend on `train.steps`, so a test can stop the run when it has seen enough."""
PACE = ["emulate.allow=true", "emulate.tokens_per_s=300", "train.steps=100000", "ray.cpus_per_shard=1"]
OF_CLUBS = re.compile(
    r"\b(trustees?|friends?|seal(s|ed|ing)|found(ing|ers?)|vot(es?|ers?|ing)|(?<!participants )shares?)\b",
    re.IGNORECASE,
)


def words_of_clubs(lines):
    """Return the places that use words which mean nothing to users of their own cluster."""
    return [found.string[max(0, found.start() - 60) :][:120] for found in map(OF_CLUBS.search, lines) if found]


def actors_on(*nodes):
    """Return the process id of each MeshActor and ShardActor on these nodes -> its class."""
    found = {}
    for process in (process for node in nodes for process in node.processes()):
        with contextlib.suppress(psutil.Error):  # it has ended
            if title := re.match(r"ray::((Mesh|Shard)Actor)", " ".join(process.cmdline())):
                found[process.pid] = title[1]
    return found


class NodeRun:
    """With `project`, it is a Ray job from that folder. The reference gets the settings in `training`, too."""

    def __init__(self, cluster, output, *settings, project=None, training=TRAINING):
        self._training = training
        self.output = output
        self._environment = environment = cluster.environment
        self._address = cluster.address
        self._is_job = project is not None
        self._log = output.parent / "train.log"
        where = [f"telemetry.output={output}", f"run_id={RUN}"]
        command = [cluster.python, "-m", "orchestrator", "train", *training, *PACE, *where, *settings]
        if project is None:
            command.append(f"ray.address={cluster.address}")
        else:
            ray = Path(cluster.python).with_name("ray")
            command = [ray, "job", "submit", "--address", cluster.url, "--working-dir", project, "--", *command]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=log, stderr=log, text=True)

    @property
    def text(self):
        return self._log.read_text()

    @property
    def steps(self):
        """The journal's lines, also those that a restart has given up."""
        return committed_steps(self.output, RUN)

    def events(self, name):
        lines = (self.output / RUN / "events.jsonl").read_text().split("\n")[:-1]
        return [event["data"] for event in map(json.loads, lines) if event["name"] == name]

    def wait(self, condition, what):
        wait_for(condition, what, of=self.process)

    def trains_with(self, participants, *, without=()):
        """Wait for two further steps in which this many participants have worked, and return their names."""
        begin = len(self.steps)

        def workers(step):
            return {name for name, work in step["counted"].items() if work}

        def has_trained():
            found = [workers(step) for step in self.steps[begin:]][-2:]
            return [len(names) for names in found if names.isdisjoint(without)] == [participants] * 2

        self.wait(has_trained, f"steps with {participants} participants")
        return workers(self.steps[-1])

    def tessera(self, *arguments):
        command = [*FORKED, "-m", "orchestrator", *map(str, arguments)]
        done = subprocess.run(command, env=self._environment, cwd=ROOT, capture_output=True, text=True, timeout=HANGS_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def stop_and_compare(self):
        self.tessera("stop", RUN, "--address", self._address)
        assert self.process.wait(HANGS_S) == (0 if self._is_job else 130)
        return self.compare()

    def compare(self):
        """Check the ended run against the reference and against its signed records, and return its report."""
        report = json.loads((self.output / RUN / "report.json").read_text())
        steps = report["steps"]
        assert [step["step"] for step in steps] == list(range(len(steps)))
        where = [f"telemetry.output={self.output}", "run_id=x"]
        self.tessera("reference", *self._training, f"train.steps={len(steps)}", *where)
        reference = json.loads((self.output / "x-reference" / "report.json").read_text())
        assert [step["loss"] for step in steps] == pytest.approx([one["loss"] for one in reference["steps"]], rel=1e-5)
        self.tessera("verify", self.output / RUN)
        assert words_of_clubs(self.text.splitlines()) == []
        return report


@contextlib.contextmanager
def node_run(cluster, output, *settings, **options):
    run = NodeRun(cluster, output, *settings, **options)
    try:
        yield run
    finally:
        run.process.kill()
        run.process.wait()
        sys.stdout.write(run.text)
