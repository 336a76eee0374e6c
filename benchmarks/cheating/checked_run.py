"""One run of the study: three stages of three whole participants with the real engine, in virtual time."""

from __future__ import annotations

import sysconfig
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from actors.interface.fault_schedule import Lie
from actors.interface.spec import ParticipantSpec
from actors.shards.recompute import cost_of
from actors.shards.shard import Shard
from actors.steps.checks.messages import CheckResult, Recorded
from actors.steps.consensus.evidence import SignedAnswer, TwinFinding
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared import effects
from actors.steps.shared.setup import ConsensusConfig
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.testing.home import Home
from sharding.config import DENSE, AveragingConfig, CodecConfig, ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from tests.worlds.runtime.numpy_model import FINGERPRINT, base_spec
from tests.worlds.runtime.world import RuntimeWorld

STAGES = REPLICAS = 3
MODEL = ModelConfig(vocab_size=128, hidden_size=64, num_layers=3, num_heads=2, num_kv_heads=2, intermediate_size=128)
TRAIN = {"num_microbatches": 12, "microbatch_size": 2, "seq_len": 32, "local_snapshot_interval": 0}
OPTIMIZER = OptimizerConfig("adamw", lr=3e-3, warmup_steps=4)
EXACT = AveragingConfig()
ONE_DEVICE = LocalConfig(device="cpu", zero_stage=0, threads=1)
COMPUTE_S = 0.5
"""Of a microbatch at one stage. Links have a latency of 20 to 40 ms."""

MakeEngine = Callable[[ParticipantSpec, EngineSpec], Any]


@cache
def _text() -> Any:
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-f]*.py"))
    return np.frombuffer(b"".join(path.read_bytes() for path in files), np.uint8).astype(np.int32) % MODEL.vocab_size


class SourceCode:
    """Implements `TokenSource`: bytes of Python's standard library, of which the last tenth is held out."""

    fingerprint = FINGERPRINT
    every_token_counts = True

    def __init__(self, spec: ParticipantSpec) -> None:
        self._train = spec.train

    def batch(self, step: int) -> Any:
        """Return the token ids of all microbatches of a step."""
        return self._drawn([step], self._train.microbatch_size * self._train.num_microbatches, 0.0, 0.9)

    def microbatch(self, step: int, index: int) -> Any:
        """Return token ids [B, T + 1]."""
        size = self._train.microbatch_size
        return self.batch(step)[index * size : (index + 1) * size]

    def held_out(self, microbatches: int) -> Any:
        """Return the token ids of so many held-out microbatches."""
        return self._drawn([], self._train.microbatch_size * microbatches, 0.9, 1.0)

    def validation(self, index: int) -> Any:
        """Return those of one."""
        return self.held_out(index + 1)[-self._train.microbatch_size :]

    def _drawn(self, seed: list[int], count: int, begin: float, end: float) -> Any:
        text = _text()
        length = self._train.seq_len + 1
        bounds = int(begin * len(text)), int(end * len(text)) - length
        starts = np.random.default_rng([self._train.seed, len(seed), *seed]).integers(*bounds, count)
        return np.stack([text[start : start + length] for start in starts])


def settings_of(spec: ParticipantSpec) -> EngineSpec:
    """Return the settings of a participant's engine, on one device."""
    sections = {name: getattr(spec, name) for name in ("model", "optimizer", "train", "codec", "averaging", "stage")}
    return EngineSpec(**sections, local=ONE_DEVICE)


def spec_of(
    steps: int, share: float, averaging: AveragingConfig = EXACT, codec: CodecConfig = DENSE
) -> ParticipantSpec:
    """Return a run without validations."""
    spec = base_spec(STAGES, REPLICAS, steps=steps, validate_every=0, **TRAIN)
    consensus = ConsensusConfig(liars=1, check_share=share)
    layout = replace(spec.layout, rebalance=False)
    return replace(
        spec, layout=layout, model=MODEL, optimizer=OPTIMIZER, consensus=consensus, averaging=averaging, codec=codec
    )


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
    commit: int = 0
    shards: dict[str, Shard] = field(default_factory=dict)
    """Name -> the shard of each participant that holds that commit at the end."""


class CheckedRun(RuntimeWorld):
    """Nine homes.

    Args:
        seed: of keys, and thereby of the checks; of timing and routes.
        spec: the run.
        make: builds the engine of a participant.
    """

    def __init__(
        self,
        seed: int,
        spec: ParticipantSpec,
        make: MakeEngine = lambda spec, settings: StageEngine(settings),
    ) -> None:
        self.seen = Seen()
        self._newest_step = 0
        self._cheat: tuple[str, Lie, int] | None = None
        super().__init__(
            seed, (REPLICAS,) * STAGES, spec, compute_s=COMPUTE_S, engine=lambda one, _: make(one, settings_of(one))
        )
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

    def play(self, steps: int = 0) -> Seen:
        """Let the run finish; with `steps`, only until a conviction, or until so many are committed."""
        seen = self.seen

        def has_ended() -> bool:
            if not (steps and (seen.convicted or len(seen.committed_at) >= steps)):
                return self.liveness.finished
            parts = [home.participant for home in self.up() if home.participant and home.name not in seen.convicted]
            return all(one.commit == len(seen.committed_at) for one in parts if one.is_admitted)

        with self:
            self.until(has_ended, 1e4, "the end of the run")
            seen.commit = len(seen.committed_at)
            for home in self.up():
                if home.shards and home.participant and home.participant.commit == seen.commit:
                    seen.shards[home.name] = home.shards._shard
        return seen
