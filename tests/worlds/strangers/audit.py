"""What must hold in an open run, whatever its contributors do. It knows who they are from the world, not the run."""

from __future__ import annotations

from collections import Counter

import numpy as np

from actors.open_run.shard_hooks import is_holder
from actors.run_events.leadership import StepPaused
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import Decision
from actors.steps.open_run.flowing.memory import PATIENCE_TIMEOUTS
from actors.steps.open_run.trust.events import WorkLeftOut
from actors.steps.open_run.wire.messages import SumFault, SumsRefused
from actors.steps.recovery.transfer_messages import ChunkRequest, StateChunk, TransferKind
from actors.steps.rounds.led_slot import PauseReason
from actors.steps.shared import effects
from actors.steps.shared.held_layers import refusal
from actors.steps.shared.shard_jobs import Tensors
from checkpoint.format.holdings import Holdings
from orchestrator.testing.home import Home
from tests.worlds.strangers.forgeries import FORGED_LOSS, FORGED_REASON
from tests.worlds.strangers.world import OpenWorld

FIGURES = (
    "reserved_leaks",
    "contributor_votes",
    "honest_convictions",
    "steps_lost_beyond_checkpoint",
    "not_finite_sent",
    "states_from_strangers",
    "forgeries_believed",
    "pauses",
)
"""Each counts breaches of one promise."""
RELINKING_S = 5.0
LONGEST_ROUND_S = 120.0
"""A flowing round may meet several deadlines in turn, but it does not sit out a fault of minutes."""


class OpenAudit:
    """Watches every effect of a world, and counts the `FIGURES`. A breach also breaks the world."""

    def __init__(self, world: OpenWorld) -> None:
        self._world = world
        self._founders = {home.peer for home in world.founders}
        self._reserved = world.spec.layout.reserved
        self._slot = 0
        self.figures: Counter[str] = Counter()
        self._committed_at = 0.0
        self._held_at: dict[str, float] = {}
        """Peer -> the time of the newest commit that it has taken part in."""
        self._is_excused = True
        """Whether the founders have given a reason to pause since the last commit, as they do at the start."""
        self._waited_s = 0.0
        """The time for which the leader may rightly have suspected its link since the last commit."""
        world.watch = self._watch

    def _breach(self, figure: str, what: str) -> None:
        self.figures[figure] += 1
        self._world.problems.append(f"{figure}: {what}")

    def _watch(self, home: Home, effect: effects.Effect) -> None:
        assert home.participant is not None
        context = home.participant.context
        if isinstance(effect, effects.Send) and isinstance(effect.payload, tuple):
            self._check_finite(home, effect.message, effect.payload)
        match effect:
            case effects.Send(_, ChunkRequest(part=TransferKind.ROSTER)):
                pass  # a signed decision names it by its hash, so anybody may send it
            case effects.Send(to, ChunkRequest()) if home.peer in self._founders and to not in self._founders:
                if self._world.holders:
                    self._breach("states_from_strangers", f"{home.name} fetches from {context.name(to)}")
            case effects.Notify(WorkLeftOut(reason=reason)) if reason == FORGED_REASON:
                self._breach("forgeries_believed", f"{home.name} shows its user a stranger's notice")
            case effects.Send(_, SumsRefused(peer=peer, fault=SumFault.WRONG)) if home.peer in self._founders:
                if context.name(peer) not in self._world.miscounters:
                    self._breach("honest_convictions", f"{home.name} calls the sums of {context.name(peer)} wrong")
            case effects.Notify(StepPaused(_, PauseReason.OWN_LINK.value)) if self._is_mostly_cut_off(home):
                self._waited_s = PATIENCE_TIMEOUTS * context.setup.min_timeout_s
            case effects.Notify(StepPaused(reason=reason)):
                # A process that has just started may take itself for the leader, while the others go on.
                if context.decision.slot == self._slot and home.since < self._committed_at and not self._may_pause():
                    self._breach("pauses", f"{home.name} pauses: {reason}")
            case effects.Send(to, GradientSlice() | StateChunk()) if context.me.stage in self._reserved:
                if to not in self._founders:
                    self._breach("reserved_leaks", f"{home.name} sends a contributor values of its stage")
            case effects.ServeStage(stage) if stage in self._reserved and home.peer not in self._founders:
                self._breach("reserved_leaks", f"{home.name} gets stage {stage}")
            case effects.DecisionTaken(proven) if proven.decision.slot > self._slot:
                self._slot = proven.decision.slot
                self._check(proven.decision)

    def _check_finite(self, home: Home, message: object, tensors: Tensors) -> None:
        if not all(np.isfinite(values).all() for values in (*tensors, getattr(message, "loss", 0.0))):
            self._breach("not_finite_sent", f"{home.name} sends such a {type(message).__name__}")

    def _is_mostly_cut_off(self, leader: Home) -> bool:
        """Whether most contributors cannot answer, or the network has changed a moment ago."""
        world = self._world
        members = [home for home in world.contributors if home.peer in world.decision.view.peers]
        silent = sum(not home.up or self._is_cut(home, leader) for home in members)
        return 2 * silent > len(members) or world.now < world.liveness.disturbed_at + RELINKING_S

    def _is_cut(self, home: Home, leader: Home) -> bool:
        """Whether a partition separates them, or even urgent messages queue for longer than a heartbeat."""
        world = self._world
        sites = (world.network.sites.get(end.peer) for end in (home, leader))
        free_at = max((link.overtake(0.0) for site in sites if site for link in (site.up, site.down)), default=0.0)
        assert leader.participant is not None
        is_full = free_at > world.now + leader.participant.context.setup.heartbeat_s
        return is_full or world.network.blocked(home.peer, leader.peer)

    def _absent_founders(self) -> list[Home]:
        """Return those that are off, have taken part in no commit since their restart, or are no members."""
        members = self._world.decision.view.peers
        return [
            home
            for home in self._world.founders
            if not home.up or home.since > self._held_at.get(home.peer, 0.0) or home.peer not in members
        ]

    def _lacks_founders(self) -> bool:
        """Whether more founders are absent than one holder."""
        absent = self._absent_founders()
        return len(absent) > 1 or not all(is_holder(home.spec) for home in absent)

    def _may_pause(self) -> bool:
        return not self._world.spec.averaging.flowing or self._is_excused or self._lacks_founders()

    def _check_commit(self, record: CommitRecord) -> None:
        seconds = self._world.now - self._committed_at
        if seconds > LONGEST_ROUND_S + self._waited_s and not self._may_pause():
            self._breach("pauses", f"the round from step {record.step} takes {seconds:.0f} s")
        self._waited_s = 0.0
        self._is_excused = self._lacks_founders()
        self._committed_at = self._world.now
        # One forged loss among a thousand would still show in their mean.
        if not all(loss < FORGED_LOSS / 1000 for loss in (record.loss or 0.0, record.validation_loss or 0.0)):
            self._breach("forgeries_believed", f"step {record.step} has a forged loss")

    def _check(self, decision: Decision) -> None:
        if any(voter.peer_id not in self._founders for voter in decision.view.voting):
            self._breach("contributor_votes", f"decision {decision.slot} gives a contributor a vote")
        if not self._world.cheats.issuperset(decision.convicted):
            self._breach("honest_convictions", f"decision {decision.slot} convicts somebody")
        if decision.record is not None and not decision.finished:
            self._check_commit(decision.record)
            self._held_at |= dict.fromkeys(decision.holders, self._world.now)
            held = {one.stage for one in decision.members if one.peer_id in self._founders & set(decision.holders)}
            if len(held) < self._world.spec.layout.stages:
                self._breach(
                    "steps_lost_beyond_checkpoint", f"only contributors hold a stage of commit {decision.step}"
                )
        before = self._world.invariants.decisions.get(decision.slot - 1)
        if before is None or decision.rollbacks == before.rollbacks:
            return
        self._is_excused = True  # all stages load their state
        if decision.step < before.newest_checkpoint[1]:
            self._breach("steps_lost_beyond_checkpoint", f"the run returns to commit {decision.step}")

    def finish(self) -> None:
        """Ask the trustees' rule for the keys of the reserved stages, in the name of each contributor."""
        world = self._world
        layers = next(home.participant.context.setup.layers for home in world.up() if home.participant is not None)
        for home in world.contributors:
            for stage in self._reserved:
                if not refusal(world.decision, layers, Holdings(), home.peer, layers.layers([stage])):
                    self._breach("reserved_leaks", f"trustees would give {home.name} the keys of stage {stage}")
