"""Decides how a run goes on when it has lost more than its participants can repair. Pure.

    voters are lost, however many ────────────────────> remove them; see `quorum.py`
    a stage's last replica is gone ───────────────────> wait; the mesh gives it to a newcomer, and goes back in place
    the others cannot go on ──────they save───────────┐
    the last member is warned ────it saves────────────┼──all leases end──> restart from the newest checkpoint
    no member is left ────────────────────────────────┘

A node that Ray has declared dead may only be cut off, and its participants may train on. So a restart gets a new
timeline and new participants only once the old ones have lost their leases.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from actors.interface.node_loss import LEASE_S
from actors.interface.spec import ParticipantSpec, step_setup
from actors.interface.status import MeshStatus, RunPhase
from actors.run_events.run_end import RESTART
from actors.steps.recovery.deadlines import longest_stop_s
from orchestrator.run.elastic.observation import (
    Action,
    Fail,
    Forget,
    Kill,
    Observation,
    ParticipantState,
    Restart,
    StopForRestart,
)
from orchestrator.run.elastic.quorum import Losses, QuorumRepair, has_guests, lacks_quorum
from sharding.train_config import LostStagePolicy

FENCE_S = 1.1 * LEASE_S
"""After a participant's death, the time until its lease has certainly ended. Its clock may be a little slower."""
HUNG_S = 120.0
"""A participant that is silent for this long is ended, although Ray counts its node as alive."""
STOP_S = 20.0
"""The same once the run is being stopped for a restart."""
REPEAT_S = 2.0
"""The time after which an order is sent again."""
ENDED = (RunPhase.FINISHED, RunPhase.STOPPED, RunPhase.LEFT, RunPhase.FAILED)

# How long a run may be paused after a death, while its participants load or fetch their state.
STUCK_S = 180.0
STUCK_BYTES_PER_S = 10e6


class Recovery:
    """Follows one launch of a run. `spec` is that of any participant. `handle` is called several times a second."""

    def __init__(self, spec: ParticipantSpec, *, has_attached: bool = False) -> None:
        setup = step_setup(spec)
        self._stages = spec.layout.stages
        self._stuck_s = STUCK_S + max(setup.stage_bytes) / STUCK_BYTES_PER_S
        self._save_s = longest_stop_s(setup.min_timeout_s, setup.stage_bytes) + STOP_S
        self._may_lose_stage = spec.train.on_stage_lost != LostStagePolicy.STOP
        self.why_restarting = ""
        """Empty unless the run is being stopped for a restart."""
        self.may_grow = False
        """Whether the run is under way, and so can take newcomers."""
        self._holders: dict[str, int] = {}
        """Name -> stage, of the participants that have had that stage's state. They may have it on their disks."""
        self._dead_since: dict[str, float] = {}
        """When each was first seen to be gone for good. Minus infinity if it has said itself that it has ended."""
        self._failure = ""
        """The error, if any, with which the last holder of a stage has ended."""
        self._view = -1
        """The newest view that any participant has reported."""
        self._quorum = QuorumRepair(self._stages, has_attached=has_attached)
        self._sent_at = -math.inf
        self._paused_since = math.inf
        self._is_error = False
        self._saves = False
        """Whether the stop for a restart still waits for a checkpoint."""
        self._stop_ends_by = math.inf
        self._guests: frozenset[int] = frozenset()
        """The stages that members with tickets serve. This driver has not started those."""
        self._have_guests_quorum = False
        """If so, they may go on unseen, since they need no lease. The driver then never restarts the run."""

    @property
    def lost_stages(self) -> list[int]:
        """The stages that have no member any more. The others wait in place until newcomers are admitted to them."""
        held = {*self._holders.values(), *self._guests}
        return [stage for stage in range(self._stages) if stage not in held]

    def handle(self, now: float, seen: Observation) -> Iterator[Action]:
        """Yield what is due."""
        self._note(now, seen)
        self.may_grow = False
        living = [one for one in seen.participants if one.name not in self._dead_since]
        reasons = {one.end_reason for one in seen.participants if one.phase != RunPhase.FAILED} - {""}
        if any(one.phase == RunPhase.FINISHED for one in seen.participants) or reasons - {RESTART}:
            self.why_restarting = ""
            return
        if RESTART in reasons and not self.why_restarting:
            self._stop(now, "The last replica of a stage has had to give up its node", save=True)
        if not self.why_restarting:
            yield from self._keep_going(now, seen, living)
        if self.why_restarting:
            yield from self._finish_stop(now, living)
        self.may_grow = self._view > 0 and bool(living) and not self.why_restarting

    def restart(self, now: float, why: str, *, save: bool) -> None:
        """Stop the run for a restart that the driver has chosen. With `save`, the members first write a checkpoint."""
        if not self.why_restarting:
            self._stop(now, why, save=save)

    def _keep_going(self, now: float, seen: Observation, living: Sequence[ParticipantState]) -> Iterator[Action]:
        if living:  # otherwise the driver has to see how the last ones have ended
            yield from (Forget(one.name) for one in seen.participants if self._is_fenced(now, one.name))
        yield from (Kill(one.name) for one in living if one.silent_s > HUNG_S)
        if self._waits_for_node(living):  # that may take hours, and a restart would not shorten it
            self._paused_since = math.inf
        can_replace = self._may_lose_stage and self._view > 0 and bool(self._holders) and not self._failure
        if (lost := self.lost_stages) and not can_replace:
            yield from self._without_stages(now, lost, has_culprit=any(one.is_at_fault for one in seen.participants))
        elif self._view <= 0 and self._dead_since:  # the first decision needs every founder
            self._stop(now, "A participant was lost before the first step", save=False)
        elif seen.status is not None and self._is_newest(seen.status, living):
            yield from self._restore_quorum(now, seen.status, living)

    def _is_newest(self, status: MeshStatus, living: Sequence[ParticipantState]) -> bool:
        """Whether no living participant knows a later view. Ray's head tells them of one that only the dead knew."""
        newest = self._view if has_guests(status) else max((one.view for one in living), default=self._view)
        return status.committed_view >= max(1, newest)

    def _note(self, now: float, seen: Observation) -> None:
        for one in seen.participants:
            if one.name in self._dead_since:
                continue
            is_founder = one.stage >= 0 and one.view <= 0
            if one.is_member or (is_founder and self._view <= 0):
                self._holders[one.name] = one.stage
            elif self._holders.get(one.name, one.stage) != one.stage >= 0:  # it has moved, and fetches another stage
                del self._holders[one.name]
            if one.phase in ENDED or one.is_dead or one.node not in seen.nodes:
                self._dead_since[one.name] = -math.inf if one.phase in ENDED else now
                if (stage := self._holders.pop(one.name, None)) is not None and stage in self.lost_stages:
                    self._failure = one.end_reason if one.phase == RunPhase.FAILED else ""
        self._view = max([self._view, *(one.view for one in seen.participants)])
        if (status := seen.status) is not None and status.committed_view > 0:
            has_lost = any(vote.lost for vote in status.votes) or bool(self._dead_since)
            is_paused = has_lost and (self._is_member_paused(seen) or lacks_quorum(status))
            self._paused_since = min(self._paused_since, now) if is_paused else math.inf
            self._note_members(now, status, {one.name for one in seen.participants})

    def _note_members(self, now: float, status: MeshStatus, own: set[str]) -> None:
        members = (*status.votes, *status.non_voters)
        for member in members:
            if member.lost and not member.is_guest and member.name not in own:  # it has died under an earlier driver
                self._dead_since.setdefault(member.name, now)
        guests = {member.name for member in members if member.is_guest and not member.lost}
        self._guests = frozenset(one.stage for one in status.participants if one.name in guests)
        self._have_guests_quorum = sum(vote.is_guest for vote in status.votes) >= status.quorum

    def _is_fenced(self, now: float, name: str) -> bool:
        return now - self._dead_since.get(name, math.inf) >= FENCE_S

    def _is_member_paused(self, seen: Observation) -> bool:
        """Only the leader says that a stage is missing, and the status may be another member's."""
        members = (one for one in seen.participants if one.is_member and one.name not in self._dead_since)
        return any(one.phase == RunPhase.PAUSED and one.view == self._view for one in members)

    def _waits_for_node(self, living: Sequence[ParticipantState]) -> bool:
        """Whether a stage is lost, and the participants are too few for a restart to bring it back."""
        return bool(self.lost_stages) and len(living) < self._stages - len(self._guests)

    def _without_stages(self, now: float, lost: Sequence[int], *, has_culprit: bool) -> Iterator[Action]:
        """An error that has begun with one participant may be that of its node, such as a broken GPU."""
        stages = ", ".join(map(str, lost))
        if self._failure and has_culprit and self._may_lose_stage and self._view > 0:
            self._is_error = True
            self._stop(now, self._failure, save=False)
        elif self._failure:
            yield Fail(self._failure)
        elif self._may_lose_stage:
            self._stop(now, f"No replica of stage {stages} is left", save=False)
        else:
            yield Fail(f"all replicas of stage {stages} are lost, and train.on_stage_lost=stop ends the run")

    def _restore_quorum(self, now: float, status: MeshStatus, living: Sequence[ParticipantState]) -> Iterator[Action]:
        fenced = frozenset(name for name in self._dead_since if self._is_fenced(now, name))
        losses = Losses({one.name: one for one in living}, frozenset(self._dead_since), fenced, self._holders)
        if now - self._paused_since > self._stuck_s and self._dead_since:
            self._stop(now, "The remaining participants cannot continue", save=True)
        elif why := self._quorum.why_hopeless(status, losses):
            self._stop(now, why, save=True)
        if not self.why_restarting:
            yield from self._quorum.handle(now, status, losses)

    def _stop(self, now: float, why: str, *, save: bool) -> None:
        if not self._have_guests_quorum:
            self.why_restarting = why
            self._saves = save
            self._stop_ends_by = now + (self._save_s if save else STOP_S)

    def _finish_stop(self, now: float, living: Sequence[ParticipantState]) -> Iterator[Action]:
        """Wait for the members that save. Then end the rest, and wait for the leases of those that do not answer."""
        savers = [one for one in living if self._saves and one.is_member and one.silent_s < STOP_S]
        if not savers:
            self._saves = False
            self._stop_ends_by = min(self._stop_ends_by, now + STOP_S)
        yield from (Kill(one.name) for one in living if now > self._stop_ends_by or one.silent_s >= STOP_S)
        if living and now - self._sent_at >= REPEAT_S:  # a process that restarts forgets that it was asked
            self._sent_at = now
            yield StopForRestart(tuple(one.name for one in savers or living), self._saves)
        if not living and all(self._is_fenced(now, name) for name in self._dead_since):
            yield Restart(self.why_restarting, self._is_error)
