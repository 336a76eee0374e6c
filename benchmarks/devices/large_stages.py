"""Real runs with large stages: the time that their host work takes, and their memory. Needs Linux.

    python -m benchmarks.devices.large_stages FILE COMMAND section.key=value ...

runs a command of `tessera`, and writes how long each step took, and what its participants spent the time on.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from statistics import fmean, median
from typing import Any
from unittest.mock import patch

import psutil

from actors.shards.memory_fit import participant_memory
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import initial_specs
from sharding.plan.partition import trained_parameters

COMMON = [
    "codec.name=quantized",
    "consensus.check_share=0",
    "model.preset=125m",
    "model.vocab_size=256",
    "layout.max_model_share=1",
    "local.device=cpu",
    "train.steps=5",
    "train.microbatch_size=1",
    "train.validate_every=0",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
]
ONE_STAGE = ["model.num_layers=29", "layout.stages=1", "train.seq_len=32", "train.local_snapshot_interval=0"]
"""206 million parameters."""
TWO_STAGES = [
    "model.num_layers=24",
    "layout.stages=2",
    "layout.replicas=2",
    "train.num_microbatches=4",
    "train.seq_len=64",
]
"""Of 85 million parameters each."""
WARM_UP = 2
"""Steps that are not timed: in them, memory is touched for the first time."""
SAMPLE_S = 0.5


@dataclass
class Measured:
    """One run."""

    settings: list[str]
    steps: list[dict[str, Any]] = field(default_factory=list)
    shards: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Process -> its most bytes at any time, and the most that it has shared with others."""
    control: dict[int, tuple[int, int]] = field(default_factory=dict)
    spilled: int = 0
    """Most bytes of Ray's objects in files."""

    @property
    def parameters(self) -> int:
        """Of the largest stage."""
        return max(trained_parameters(one.model, one.stage) for one in initial_specs(load(None, self.settings)))

    @property
    def step_s(self) -> float:
        """From commit to commit."""
        return median(float(one["seconds"]) for one in self.steps[WARM_UP:])

    @property
    def host_s(self) -> float:
        """Time of a step in which a participant's shard neither computes a microbatch nor runs the optimizer."""
        return median(fmean(one["host_s"]) for one in self.steps[WARM_UP:])

    @property
    def estimate_error(self) -> float:
        """Of the memory that the start expects of all participants, relative to what their processes have had."""
        estimate = sum(participant_memory(one).machine.total for one in initial_specs(load(None, self.settings)))
        had = sum(most - shared for most, shared in self.shards.values()) + sum(
            most for most, _ in self.control.values()
        )
        return estimate / had - 1

    def sample(self, root: psutil.Process, temp: str) -> None:
        """Look at the processes of the run, whose temporary files are in `temp`."""
        spilled = 0
        with contextlib.suppress(OSError):  # a file has just been deleted
            spilled = sum(file.stat().st_size for file in Path(temp).glob("**/*spilled*/*"))
        for process in root.children(recursive=True):
            with contextlib.suppress(psutil.Error, OSError):  # it has ended
                title = " ".join(process.cmdline()[:1])
                if title.endswith("raylet"):  # it maps a file for each object that does not fit into its store
                    spilled += sum(one.size for one in process.memory_maps() if one.path.startswith(temp))
                elif title.startswith(("ray::ShardActor", "ray::MeshActor")):
                    status = Path(f"/proc/{process.pid}/status").read_text()
                    kind = self.shards if "Shard" in title else self.control
                    if found := [1024 * int(one) for one in re.findall(r"(?:VmHWM|RssShmem):\s*(\d+)", status)]:
                        kind[process.pid] = found[0], max(found[1], kind.get(process.pid, (0, 0))[1])
        self.spilled = max(self.spilled, spilled)


@cache
def measure(command: str, *settings: str) -> Measured:
    """Run `simulate` or `reference`."""
    measured = Measured([*COMMON, *settings, "run_id=large"])
    with tempfile.TemporaryDirectory(prefix="tb-", dir="/tmp") as temp, tempfile.TemporaryFile("w+") as log:
        file = Path(temp, "steps.jsonl")
        arguments = [sys.executable, "-m", __spec__.name, str(file), command, *measured.settings]
        environment = {**os.environ, "TMPDIR": temp}
        with psutil.Popen([*arguments, f"telemetry.output={temp}"], stdout=log, stderr=log, env=environment) as run:
            while run.poll() is None:
                measured.sample(run, temp)
                time.sleep(SAMPLE_S)
        if run.returncode:
            log.seek(0)
            raise SystemExit(f"the run with large stages failed:\n{log.read()[-3000:]}")
        measured.steps = [json.loads(line) for line in file.read_text().splitlines()]
    return measured


def one_stage(replicas: int) -> Measured:
    """Return a run in which each replica computes two microbatches a step."""
    return measure("simulate", *ONE_STAGE, f"layout.replicas={replicas}", f"train.num_microbatches={2 * replicas}")


def two_stages(command: str = "simulate") -> Measured:
    """Return a run of four participants, or the same training in one process."""
    return measure(command, *TWO_STAGES)


def main(file: str, arguments: Sequence[str]) -> int:
    """Run a command, and write a line for each step."""
    from orchestrator.cli.main import main as tessera
    from orchestrator.telemetry.telemetry import Telemetry

    commit = Telemetry.commit

    def write(telemetry: Telemetry, record: Any, *others: Any, **options: Any) -> Any:
        profiles = record.profiles.values()
        seconds = fmean(one.seconds for one in profiles) if profiles else record.seconds
        line = {"seconds": seconds, "host_s": [one.seconds - one.busy + one.other for one in profiles]}
        if record.loss is not None:
            with open(file, "a") as lines:
                lines.write(json.dumps(line | {"profiles": record.to_dict()["profiles"]}) + "\n")
        return commit(telemetry, record, *others, **options)

    with patch.object(Telemetry, "commit", write):
        return tessera(list(arguments))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
