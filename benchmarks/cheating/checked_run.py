"""One run of the study: three stages of three whole participants with the real engine, in virtual time."""

from __future__ import annotations

import sysconfig
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from actors.interface.fault_schedule import Lie
from actors.interface.spec import ParticipantSpec
from actors.shards.recompute import cost_of
from actors.steps.checks.messages import CheckResult, Recorded
from actors.steps.consensus.evidence import SignedAnswer, TwinFinding
from actors.steps.core import effects
from actors.steps.core.setup import ConsensusConfig
from actors.steps.core.shard_jobs import Purpose
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.pipeline.schedules import schedule_of
from orchestrator.simulation.runtime.home import Home
from orchestrator.simulation.runtime.numpy_model import FINGERPRINT, base_spec
from orchestrator.simulation.runtime.world import RuntimeWorld
from sharding.config import DENSE, AveragingConfig, CodecConfig, ModelConfig, OptimizerConfig
from sharding.engine.engine import EngineSpec, StageEngine
from sharding.local_config import LocalConfig

STAGES = REPLICAS = 3
MODEL = ModelConfig(vocab_size=128, hidden_size=64, num_layers=3, num_heads=2, num_kv_heads=2, intermediate_size=128)
TRAIN = {"num_microbatches": 12, "microbatch_size": 2, "seq_len": 32, "local_snapshot_interval": 0}
OPTIMIZER = OptimizerConfig("adamw", lr=3e-3, warmup_steps=8)
EXACT = AveragingConfig()
ONE_DEVICE = LocalConfig(device="cpu", zero_stage=0, threads=1)
COMPUTE_S = 1.0
"""Of a microbatch at one stage. Links have a latency of 20 to 40 ms."""

MakeEngine = Callable[[ParticipantSpec, EngineSpec], Any]


@cache
def _text() -> Any:
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-f]*.py"))
    return np.frombuffer(b"".join(path.read_bytes() for path in files), np.uint8).astype(np.int32) % MODEL.vocab_size


class SourceCode:
    """Implements `TokenSource`: bytes of Python's standard library, of which the last tenth is held out."""

    fingerprint, every_token_counts = FINGERPRINT, True

    def __init__(self, spec: ParticipantSpec) -> None:
        self._train = spec.train

    def microbatch(self, step: int, index: int) -> Any:
        """Return token ids [B, T + 1]. A step has the same ones with microbatches of any size."""
        size = self._train.microbatch_size
        return self._drawn([step], size * self._train.num_microbatches, 0.0, 0.9)[index * size : (index + 1) * size]

    def validation(self, index: int) -> Any:
        """Return held-out ones."""
        size = self._train.microbatch_size
        return self._drawn([], size * self._train.validation_microbatches, 0.9, 1.0)[index * size : (index + 1) * size]

    def _drawn(self, seed: list[int], count: int, begin: float, end: float) -> Any:
        text, length = _text(), self._train.seq_len + 1
        bounds = int(begin * len(text)), int(end * len(text)) - length
        starts = np.random.default_rng([self._train.seed, len(seed), *seed]).integers(*bounds, count)
        return np.stack([text[start : start + length] for start in starts])


def spec_of(
    steps: int, share: float, averaging: AveragingConfig = EXACT, codec: CodecConfig = DENSE, validations: int = 0
) -> ParticipantSpec:
    """Return a run that ends with so many validation microbatches."""
    validates = {"validate_every": steps if validations else 0, "validation_microbatches": max(1, validations)}
    spec = base_spec(STAGES, REPLICAS, steps=steps, **TRAIN, **validates)
    consensus = ConsensusConfig(liars=1, check_share=share)
    return replace(spec, model=MODEL, optimizer=OPTIMIZER, consensus=consensus, averaging=averaging, codec=codec)


@dataclass
class Seen:
    """What has happened in a run."""

    findings: list[tuple[SignedAnswer, TwinFinding]] = field(default_factory=list)
    checks: int = 0
    """That a twin has computed."""
    events: Counter[str] = field(default_factory=Counter)
    work: Counter[str] = field(default_factory=Counter)
    """`training` and `checking` -> time of the devices, in microbatches at one stage."""
    sent: Counter[str] = field(default_factory=Counter)
    """The same -> bytes of activations and gradients."""
    convicted: dict[str, int] = field(default_factory=dict)
    """Name -> the single step in which that was decided."""
    committed_at: dict[int, float] = field(default_factory=dict)
    loss: float | None = None
    """Of the last validation."""


class CheckedRun(RuntimeWorld):
    """Args:
    seed: of keys, and thereby of the checks; of timing and routes.
    spec: the run.
    make: builds the engine of a participant.
    layout: replicas of each stage.
    """

    def __init__(
        self,
        seed: int,
        spec: ParticipantSpec,
        make: MakeEngine = lambda spec, settings: StageEngine(settings),
        layout: Sequence[int] = (REPLICAS,) * STAGES,
    ) -> None:
        def engine(spec: ParticipantSpec, seed: int) -> Any:
            sections = {name: getattr(spec, name) for name in ("model", "optimizer", "train", "codec", "averaging")}
            return make(spec, EngineSpec(**sections, stage=spec.stage, local=ONE_DEVICE))

        self.seen = Seen()
        self._newest_step = 0
        self._cheat: tuple[str, Lie, int] | None = None
        super().__init__(seed, layout, spec, compute_s=COMPUTE_S, engine=engine)
        self.watch = self._note

    def _add(self, name: str, stage: int, replica: int, **changes: Any) -> Home:
        home = super()._add(name, stage, replica, **changes)
        home.spec = replace(home.spec, tokens=lambda: SourceCode(self.spec))
        return home

    def cheat(self, name: str, lie: Lie, step: int) -> None:
        """Let a participant do wrong work from a step on."""
        self._cheat = name, lie, step

    def _note(self, home: Home, effect: effects.Effect) -> None:
        seen = self.seen
        match effect:
            case effects.Compute(job) if job.purpose is Purpose.TRAIN:
                seen.work["training"] += schedule_of(self.spec.train).cost(job.kind)  # type: ignore[assignment]
                self._newest_step = max(self._newest_step, job.step)
                if self._cheat is not None and home.name == self._cheat[0] and job.step >= self._cheat[2]:
                    assert home.shards is not None
                    home.shards.submit(effects.Cheat(self._cheat[1]))
                    self._cheat = None
            case effects.Recompute():
                seen.work["checking"] += cost_of(effect)  # type: ignore[assignment]
            case effects.Send(_, Forward() | Backward() | Recorded() as message, tuple() as tensors):
                kind = "checking" if isinstance(message, Recorded) else "training"
                seen.sent[kind] += sum(array.nbytes for array in tensors)
            case effects.Send(_, CheckResult(findings=findings)) if findings:
                seen.checks += 1
                seen.findings += findings
            case effects.Notify(event):
                seen.events[event.kind] += 1
                if event.kind == "convicted":
                    seen.convicted.setdefault(event.fields()["name"], self._newest_step)
            case effects.Committed(record):
                seen.committed_at.setdefault(record.step, self.now)
                seen.loss = record.validation_loss or seen.loss

    def play(self, *, until_caught: bool = False) -> Seen:
        """Let the run finish, or reach a conviction."""
        with self:
            self.until(
                lambda: self.liveness.finished or (until_caught and bool(self.seen.convicted)),
                1e5,
                "the end of the run",
            )
        return self.seen
