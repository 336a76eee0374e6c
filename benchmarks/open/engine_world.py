"""A tiny open run in virtual time, with whole participants, the real wire and the real engine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, cast

from torch import Tensor

from actors.interface.fault_schedule import Lie
from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import TokenSourceOpener
from actors.run_events.base import RunEvent
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import Decision
from actors.steps.open_run.trust.events import WorkLeftOut
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.shared import effects
from actors.steps.shared.faults import Fault
from actors.steps.shared.setup import ConsensusConfig
from actors.steps.shared.shard_jobs import Purpose
from benchmarks.cheating.checked_run import COMPUTE_S, MODEL, MakeEngine, SourceCode, settings_of, spec_of
from orchestrator.testing.home import Home
from orchestrator.testing.stub_crypto import StubCrypto
from sharding.config import AveragingConfig, CodecConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from tests.worlds.runtime.world import RuntimeWorld

INTERVAL = 8
LIMIT_S = 1e4


def open_spec(stages: int, steps: int, microbatches: int, *, flowing: bool = True, seed: int = 0) -> ParticipantSpec:
    """Return flowing rounds with Muon and a codec that learns, for a model of width 64 with a layer in each stage."""
    averaging = AveragingConfig(INTERVAL, bits=4, outer_lr=1.0, outer_momentum=0.7, growth=0.0, flowing=flowing)
    spec = spec_of(steps, 0.0, averaging, CodecConfig("transform", ratio=16))
    return replace(
        spec,
        model=replace(MODEL, num_layers=stages),
        stage=replace(spec.stage, stages=stages),
        layout=replace(spec.layout, stages=stages, replicas=2, reserved_stages=[-1]),
        consensus=ConsensusConfig(check_share=0.02),
        optimizer=OptimizerConfig("muon", lr=0.01, muon_momentum=0.8, beta2=0.99),
        train=replace(spec.train, num_microbatches=microbatches, seed=seed),
    )


def honest_engine(spec: ParticipantSpec, settings: EngineSpec) -> StageEngine:
    """Implements `MakeEngine`."""
    return StageEngine(settings)


class OpenEngineWorld(RuntimeWorld):
    """Founders, and contributors that join during the first round. They are named c0, c1 and so on.

    Args:
        seed: of keys, timing and routes.
        spec: the run.
        contributors: how many come at the start.
        make: builds the engine of a participant.
    """

    def __init__(self, seed: int, spec: ParticipantSpec, contributors: int, make: MakeEngine = honest_engine) -> None:
        tickets: dict[str, str] = {}

        class TicketCrypto(StubCrypto):
            def ticket(self, credential: bytes) -> str:
                return tickets.get(credential[:32].hex(), "")

        self.crypto = TicketCrypto
        self._tickets = tickets
        self.events: list[RunEvent] = []
        self.newest_step = 0
        self.loses: Callable[[Home, Forward | Backward], bool] = lambda sender, message: False
        """Whether the tensors of a training microbatch never arrive."""
        founders = [spec.layout.replicas] * spec.layout.stages
        super().__init__(seed, founders, spec, compute_s=COMPUTE_S, engine=lambda own, _: make(own, settings_of(own)))
        self.watch = self._note
        self.until(lambda: 1 in self.invariants.decisions, LIMIT_S, "the first decision")
        for _ in range(contributors):
            self.contribute()

    def _opener(self) -> TokenSourceOpener:
        return lambda: SourceCode(self.spec)

    def _add(self, name: str, stage: int, replica: int, **changes: Any) -> Home:
        home = super()._add(name, stage, replica, **changes)
        home.skips = lambda effect: self._is_lost(home, effect)
        return home

    def _is_lost(self, home: Home, effect: effects.Effect) -> bool:
        match effect:
            case effects.Send(_, Forward() | Backward() as message):
                return self.loses(home, message)
        return False

    def _note(self, home: Home, effect: effects.Effect) -> None:
        match effect:
            case effects.Compute(job) if job.purpose is Purpose.TRAIN:
                self.newest_step = max(self.newest_step, job.step)
            case effects.Notify(event):
                self.events.append(event)

    def contribute(self) -> Home:
        """Let one more contributor come."""
        founder = self.up()[0]
        assert founder.participant is not None and founder.runtime is not None
        known = founder.participant.context.proofs.view_changes
        trusted = known[-1].decision.reference if known else ""
        mesh = replace(self.spec.mesh, joins=True, has_ticket=True, stage=-1, trusted_decision=trusted)
        home = self._add(f"c{len(self._tickets)}", -1, 0, mesh=mesh)
        self._tickets[home.peer] = f"{home.peer[:16]}/{home.peer[16:48]}"
        self._start(home, (founder.runtime.gossip.core.record.addresses[0].removeprefix("tcp:"),))
        return home

    def contributors(self, stage: int) -> list[Home]:
        """Return those that serve a stage."""
        members = self.decisions[-1].view.replicas(stage)
        return [self.homes[member.peer_id] for member in members if member.peer_id in self._tickets]

    def cheat(self, home: Home, lie: Lie) -> None:
        """Let a participant do wrong work from now on."""
        assert home.shards is not None
        home.shards.submit(effects.Cheat(lie))

    def reach(self, step: int) -> None:
        """Let time pass until a pass of this step has begun."""
        self.until(lambda: self.newest_step >= step, LIMIT_S, f"step {step}")

    def commit(self, rounds: int) -> None:
        """Let time pass until this many rounds of the run are committed."""
        self.until(lambda: len(self.rounds) >= rounds, LIMIT_S, f"round {rounds}")

    def finish(self) -> None:
        """Let time pass until the closing step is decided."""
        self.until(lambda: self.decisions[-1].finished, LIMIT_S, "the end of the run")

    @property
    def decisions(self) -> Sequence[Decision]:
        """All decisions, in order."""
        return list(self.invariants.decisions.values())

    @property
    def rounds(self) -> list[CommitRecord]:
        """The records of the committed rounds."""
        return [decision.record for decision in self.decisions if decision.record and decision.record.local_steps]

    @property
    def out_for_losses(self) -> dict[str, int]:
        """Name -> the first step of the round in which a member was suspended for what its routes have given."""
        causes = (Fault.LOSSES.value, Fault.SPOILT.value)
        left_out = [event for event in reversed(self.events) if isinstance(event, WorkLeftOut)]
        return {event.participant: event.step for event in left_out if event.reason.startswith(causes)}

    def engines(self) -> list[StageEngine]:
        """Return a founder's engine for each stage."""
        groups = [home.shards for home in self.up() if home.shards and home.peer not in self._tickets]
        engines = [cast("StageEngine", group.engine) for group in groups]
        return list({engine.spec.stage.index: engine for engine in engines}.values())

    def weights(self) -> dict[str, Tensor]:
        """Return the common weights of all stages."""
        return {name: values for engine in self.engines() for name, values in engine.full_parameters()}
