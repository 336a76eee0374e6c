"""One run of a training whose keys, store and trustee outlive it, with an observer of all that is given out."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import numpy as np

from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.protocol import StepProtocol
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.steps.shared import effects, events
from actors.steps.shared.held_layers import group_of, holdings_of
from actors.steps.shared.setup import StepSetup
from checkpoint.config import CheckpointConfig
from checkpoint.format.holdings import Holding, Holdings
from checkpoint.storage.holding_marks import from_marks, marks_of
from orchestrator.trustees.rules import granted_layers
from sharding.plan.layer_shares import LayerShares
from sharding.train_config import LostStagePolicy
from tests.worlds.nodes import Node
from tests.worlds.shares.observer import ShareObserver
from tests.worlds.steps.stores import CheckpointId
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

GIVES = {GradientSlice: "an average", StateChunk: "a state"}
ASK_AGAIN_S = 3.0


@dataclass(frozen=True)
class Certificate:
    """What the owner has signed for a key."""

    key: str
    ticket: str = ""
    site: str = ""
    """Or delegate."""

    @property
    def group(self) -> str:
        """Who it really is."""
        return self.site or self.ticket.partition("/")[0] or self.key


@dataclass
class Training:
    """What outlives a run."""

    observer: ShareObserver
    is_sealed: bool
    manifests: dict[CheckpointId, list[str]] = field(default_factory=dict)
    """Checkpoint -> the holdings in its manifest."""
    marks: set[str] = field(default_factory=set)
    trustee_memory: Holdings = field(default_factory=Holdings)

    def held_before(self, resumed: CheckpointId | None) -> tuple[Holding, ...]:
        """Return what a launcher finds in the store."""
        return Holdings(from_marks([*self.manifests[resumed], *self.marks])).entries if resumed else ()


class ShareWorld(StepWorld):
    """One run.

    Args:
        seed: replays everything.
        training: to which it belongs.
        model: with its layout.
        founders: of each stage.
        resumed: the checkpoint that it begins with.
        changes: as for `StepWorld`.
    """

    def __init__(
        self,
        seed: int,
        training: Training,
        model: LayerShares,
        founders: Sequence[Sequence[Certificate]],
        resumed: CheckpointId | None,
        **changes: Any,
    ) -> None:
        self._training = training
        self._model = model
        self._resumed = resumed
        self._coming = [one for stage in founders for one in stage]
        self.certificates = {one.key: one for one in self._coming}
        self._held_before = training.held_before(resumed)
        self.decisions: dict[int, Decision] = {}
        """By slot: all that were proven to some participant."""
        training.observer.begin_run()
        for layers, stage in zip(model.stages, founders, strict=True):
            for one in stage:
                training.observer.founds(one.key, one.group, layers)
        super().__init__(
            seed,
            [len(stage) for stage in founders],
            trace=Trace(),
            make=cast(Any, self._participant),
            compute_s=0.6,
            steps=1000,
            num_microbatches=3,
            validate_every=0,
            min_timeout_s=2.0,
            smallest_chunk=8,
            checkpoint=CheckpointConfig(trustees=["trustee"] if training.is_sealed else []),
            checkpoint_interval=1,
            on_stage_lost=LostStagePolicy.ROLLBACK,
            layer_shares=model,
            shares=tuple(map(model.share, model.stages)),
            stage_bytes=tuple(len(layers) for layers in model.stages),
            max_share=model.limit,
            first_commit=resumed[1] if resumed else 0,
            resumed_timeline=resumed[0] if resumed else -1,
            first_timeline=max((timeline + 1 for timeline, _ in training.manifests), default=0),
            **changes,
        )
        for one in self.certificates.values():
            self.peers.groups[one.key] = one.site
        if resumed is not None:
            for number in range(len(founders)):  # the exact model has no layers, so any layout can read these
                state = np.append(self.invariants.model.expected(number, resumed[1]), np.float32(resumed[1]))
                self.store.write(resumed, number, 0, 1, state)
            self.store.complete.append(resumed)

    def _participant(self, setup: StepSetup, me: Voter, *rest: Any, **named: Any) -> StepProtocol:
        own = self.certificates[me.peer_id]
        setup = replace(setup, group=own.site, held_before=() if own.ticket else self._held_before)
        return StepProtocol(setup, me, *rest, **named)

    def _new_key(self) -> str:
        return self._coming.pop(0).key

    def join(self, guest: Certificate, memory: int = 0) -> None:
        """Let a guest come."""
        self._coming.append(guest)
        self.certificates[guest.key] = guest
        self.peers.tickets[guest.key] = guest.ticket
        self.peers.groups[guest.key] = guest.site
        self.arrive(guest.key, memory)
        self.peers.review()

    # --- the store and the trustee ---------------------------------------------------------------------------------

    def give(self, node: Node[StepProtocol], event: Any) -> None:
        """A sealed store also tells the hashes of its manifests."""
        if self._training.is_sealed and isinstance(event, events.CheckpointCommitted):
            event = replace(event, manifest=_hash((event.timeline, event.commit)))
        elif self._training.is_sealed and isinstance(event, events.CheckpointsListed):
            event = replace(event, manifests=tuple((*one, _hash(one)) for one in event.found))
        super().give(node, event)

    def _perform(self, node: Node[StepProtocol], effect: effects.Effect) -> None:
        context = node.core.context
        training = self._training
        match effect:
            case effects.DecisionTaken(proven):
                self.decisions.setdefault(proven.decision.slot, proven.decision)
            case effects.RecordHoldings(holdings):
                training.marks.update(marks_of(holdings))
            case effects.CommitCheckpoint(timeline, commit):
                held = marks_of(holdings_of(context.decision, self._model).entries)
                training.manifests.setdefault((timeline, commit), held)
            case effects.OpenWeights():
                opened = events.WeightsOpened(("F32",), ChunksInMemory(np.zeros(4, np.float32), 4))
                self.kernel.after(0.01, self.deliver, node, node.generation, opened)
            case effects.ApplyUpdate():
                self._gets(node.peer, self._model.stages[node.core.stage], "training")
            case effects.Send(to, message) if type(message) in GIVES and node.name != self.liar and to in self.nodes:
                is_frozen = isinstance(message, StateChunk) and message.part is TransferKind.WEIGHTS
                route = "frozen weights" if is_frozen else GIVES[type(message)]
                self._gets(to, self._model.stages[node.core.stage], route)
            case effects.FetchCheckpoint() if not training.is_sealed:
                self._gets(node.peer, self._model.stages[node.core.stage], "a plain checkpoint")
            case effects.FetchCheckpoint(timeline, commit):
                if not self.ask_trustee(node.peer, context.decision, (timeline, commit)):
                    self.kernel.after(ASK_AGAIN_S, self.deliver, node, node.generation, events.KeysNotGiven())
                    return
        super()._perform(node, effect)

    def ask_trustee(self, peer: str, decision: Decision, checkpoint: CheckpointId) -> bool:
        """Ask for the keys of a checkpoint with a proven decision; return whether some are given."""
        training = self._training
        if decision.view_number <= 0 or checkpoint not in training.manifests:
            return False
        known = Holdings(from_marks(training.manifests[checkpoint]), training.trustee_memory.entries)
        start = (*self._resumed, _hash(self._resumed)) if self._resumed else None
        layers = granted_layers(decision, start, self._model, known, peer, (*checkpoint, _hash(checkpoint)))
        if not isinstance(layers, frozenset):
            training.observer.seen["a trustee's refusal"] += 1
            return False
        training.trustee_memory.add(peer, group_of(decision, peer), layers)
        self._gets(peer, sorted(layers), "a trustee's keys", resumes=checkpoint == self._resumed)
        return True

    def _gets(self, peer: str, layers: Sequence[int], how: str, *, resumes: bool = False) -> None:
        if wrong := self._training.observer.receives(peer, self.certificates[peer].group, layers, how, resumes=resumes):
            raise self.violation(wrong)


def _hash(checkpoint: CheckpointId) -> bytes:
    return hashlib.sha256(repr(checkpoint).encode()).digest()
