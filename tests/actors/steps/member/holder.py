"""The parts that hold parameters, at one participant, and what they put into its shards."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from actors.steps.consensus.leader_messages import ReportUpdate, StartAveraging
from actors.steps.dispatcher import Dispatcher
from actors.steps.member.joiner_check import JoinerCheck
from actors.steps.member.leader import Leader
from actors.steps.member.leader_election import LeaderElection
from actors.steps.member.quorum import Quorum
from actors.steps.member.self_report import SelfReport
from actors.steps.member.stage_state import StageState
from actors.steps.pipeline.microbatch_origin import MicrobatchOrigin
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.recovery.local_snapshots import LocalSnapshots
from actors.steps.recovery.provider import StateProvider
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared import effects
from actors.steps.shared.events import Event, Received
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.parts import STEP, clear, context, mail, vector, wanted

NEXT = STEP + 1


class ReadyCounter(Part):
    """Counts how often the step's parameters were ready. Early messages are handled then."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.count = 0

    def parameters_ready(self) -> None:
        self.count += 1


class Holder:
    """s0a of two stages of two, led by s1a. Its shards hold the step's parameters by default."""

    def __init__(self, *, held: int = STEP, built: bool = True, **changes: Any) -> None:
        self.context = one = context("s0a", leader="s1a", **changes)
        one.held.commit, one.held.built = held, built
        self.worker, self.averaging, self.fetcher = StageWorker(one), ReplicaRound(one), StateFetcher(one)
        self.local_snapshots, self.saver, self.provider = LocalSnapshots(one), CheckpointSaver(one), StateProvider(one)
        self.fetcher.state_length, self.fetcher.gradient_length = 5, 3
        origin = MicrobatchOrigin(one)
        self.self_report = SelfReport(one, self.worker)
        self.stage_state = StageState(one, self.worker, self.averaging, self.provider, self.fetcher, self.self_report)
        leader = Leader(one, self.saver)
        joiner_check = JoinerCheck(one, leader, LeaderElection(one, leader, Quorum(one)))
        self._ready = ReadyCounter(one)
        parts = (self.worker, origin, self.averaging, self.local_snapshots, self.fetcher, self.provider, self.saver)
        self._dispatcher = Dispatcher(one, (*parts, self.self_report, self.stage_state, joiner_check, self._ready))

    @property
    def replayed(self) -> int:
        return self._ready.count

    def tell(self, event: Event) -> None:
        """Something happened."""
        self._dispatcher.handle(event)

    def hear(self, peer: str, message: object, *tensors: Any) -> None:
        """A message came."""
        self.tell(Received(peer, message, tensors))

    def changed(self) -> None:
        """The shards may hold what the step needs, or not."""
        self.context.parameters_changed()

    def average(self, values: float) -> str:
        """Make an average of one replica; returns its hash."""
        self.averaging.begin(StartAveraging(9, 0, int(values), self.context.step, {0: ("s0a",)}, {}))
        self.averaging.exported(vector(values))
        assert self.averaging.completed is not None
        clear(self.context)
        return self.averaging.completed.digest

    def decide(self, averages: dict[int, str], **fields: Any) -> None:
        """The next commit is decided with these averages."""
        one = self.context
        decision = replace(
            one.decision, slot=one.decision.slot + 1, step=NEXT, averages=averages, clip_factor=0.25, **fields
        )
        before, one.paxos.decision = one.decision, decision
        one.everyone.decided(DecisionChange(before, one.view, decision))

    @property
    def told(self) -> int:
        return len(mail(self.context, ReportUpdate))


def applies(one: StepContext) -> list[tuple[int, list[float], float]]:
    return [(effect.step, effect.average.tolist(), effect.clip_factor) for effect in wanted(one, effects.ApplyUpdate)]
