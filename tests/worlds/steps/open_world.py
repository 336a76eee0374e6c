"""The step world of an open run: founders, holders, and strangers that come with tickets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import Decision
from actors.steps.protocol import StepProtocol
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.shared import effects
from actors.steps.shared.setup import StepSetup
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Condition
from sharding.config import AveragingConfig, LayoutConfig
from tests.worlds.nodes import Node
from tests.worlds.steps.world import StepWorld

Member = Node[StepProtocol]


class OpenStepWorld(StepWorld):
    """Founders begin a run that reserves its last stage, and `contribute` adds a stranger.

    Args:
        founders: the founders with cards of each stage.
        holders: as `layout.holders`.
        changes: `moves` as `layout.rebalance`, and further arguments of `StepWorld`.
    """

    def __init__(self, seed: int, founders: Sequence[int], holders: int = 2, **changes: Any) -> None:
        self.contributors: list[Member] = []
        self._strangers: dict[str, int] = {}
        """The name of each -> the stage that it asks for, or -1."""
        self.rounds: list[tuple[float, Decision]] = []
        """The commits of rounds, each with its time."""
        layout = LayoutConfig(
            len(founders),
            reserved_stages=[-1],
            max_model_share=1.0,
            rebalance=changes.pop("moves", False),
            holders=holders,
        )
        changes.setdefault("averaging", AveragingConfig(4, growth=0, flowing=True))
        changes.setdefault("steps", 10**6)
        super().__init__(seed, founders, layout_config=layout, **changes)

    def _setup_of(self, name: str) -> StepSetup:
        if name not in self._strangers:
            return self.setup
        wish = self._strangers[name]
        return replace(self.setup, ticket=f"{name}/1", group="", checkpoint_interval=0, wished_stage=wish)

    def contribute(self, count: int = 1) -> None:
        """Let strangers with new keys come."""
        for _ in range(count):
            self._add_stranger(f"c{len(self.contributors)}")
        self.peers.review()

    def _add_stranger(self, name: str, stage: int = -1) -> Member:
        """The others hear of it after `peers.review`."""
        self._strangers[name] = stage
        node = self.arrive(name)
        self.peers.tickets[node.peer] = f"{name}/1"
        self.contributors.append(node)
        return node

    def contributors_of(self, stage: int) -> list[Member]:
        """Return those of a stage that run."""
        return [node for node in self.contributors if node.core.stage == stage and node.condition is Condition.UP]

    @property
    def leader(self) -> Member:
        """The member that leads, or that should by the newest decision."""
        newest = max(self.up(), key=lambda node: (node.core.context.paxos.slot, node.core.context.paxos.promised))
        return self.nodes[newest.core.context.leader.peer_id]

    @property
    def is_averaging(self) -> bool:
        """Whether the leader waits for averages."""
        return self.leader.core.leader_phase is LeaderPhase.AVERAGE

    def fault(self, kind: str, node: Member, seconds: float = 0.0, value: float = 0.0) -> None:
        """Let a fault happen now."""
        self.begin(WorldFault(self.now, kind, (node.name,), seconds, value))

    def until(self, condition: Callable[[], object], seconds: float = 3600.0) -> None:
        """Run until a condition holds. Raises Violation if it does not within this time."""
        end = self.now + seconds
        while not condition():
            if self.now >= end or self.failures:
                raise self.violation(f"the run does not get on: {self.failures or self.said[-5:]}")
            self.run(self.setup.heartbeat_s / 16)

    def next_round(self, seconds: float = 3600.0) -> CommitRecord:
        """Run until another round is committed, and return its record."""
        before = len(self.rounds)
        self.until(lambda: len(self.rounds) > before, seconds)
        record = self.rounds[before][1].record
        assert record is not None
        return record

    def perform(self, node: Member, effect: Any) -> None:
        """Note each round's commit."""
        if type(effect) is effects.DecisionTaken:
            decision = effect.proven.decision
            is_new = not self.rounds or decision.slot > self.rounds[-1][1].slot
            if is_new and decision.details is not None and not decision.finished:
                self.rounds.append((self.now, decision))
                self._round_committed(decision.details.record)
        super().perform(node, effect)

    def _round_committed(self, record: CommitRecord) -> None:
        """Subclasses check the record."""
