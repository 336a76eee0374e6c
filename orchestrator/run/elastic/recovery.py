"""Decides how a run goes on when it has lost more than its participants can repair. Pure.

    voters are lost, however many ────────────────────> remove them; see `quorum.py`
    a stage's last replica is gone ───────────────────> wait; the mesh gives it to a newcomer, and goes back in place
    the others cannot go on ──────they save───────────┐
    the last member is warned ────it saves────────────┼──all leases end──> restart from the newest checkpoint
    no member is left ────────────────────────────────┘

`Supervisor` calls `Recovery.handle` at each poll, and carries out the actions. A *holder* is a participant that has had
a stage's state and is not known to be dead, a *founder* is one of a launch's first participants, and a *guest* has
joined with a ticket.

A node that Ray has declared dead may only be cut off, and its participants may train on. So each needs a *lease* from
Ray's head, and takes no part in steps without it. A dead participant is *fenced* once its lease has certainly
ended. A restart gets a new timeline and new participants only once all the old ones are fenced.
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
"""Replaces `HUNG_S` once the run is being stopped for a restart."""
REPEAT_S = 2.0
"""The time after which an order is sent again."""
ENDED = (RunPhase.FINISHED, RunPhase.STOPPED, RunPhase.LEFT, RunPhase.FAILED)

# How long a run may be paused after a death, while its participants load or fetch their state.
STUCK_S = 180.0
STUCK_BYTES_PER_S = 10e6


class Recovery:
    """Follows one launch of a run. `spec` is that of any participant. `handle` is called several times a second.

    A launch has three phases. Until the founders' first decision, `_view` is at most 0, and any loss ends the launch.
    Then `_keep_going` repairs losses, and `may_grow` lets `Supervisor` start newcomers. Once `_stop` has set
    `why_restarting`, `_finish_stop` ends the participants, and finally yields `Restart`.
    """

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
        """Name -> when the participant was first seen to be gone for good. It is minus infinity if the participant has
        reported its own end, since no lease has to run out then."""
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
        """Whether the guests alone are a quorum. They may then go on unseen, since they need no lease, so the driver
        never restarts the run."""

    @property
    def lost_stages(self) -> list[int]:
        """The stages that have no member any more. The others wait in place until newcomers are admitted to them."""
        held = {*self._holders.values(), *self._guests}
        return [stage for stage in range(self._stages) if stage not in held]

    def handle(self, now: float, seen: Observation) -> Iterator[Action]:
        """Update what is known from `seen`, and yield the actions that keep the run going or prepare its restart."""
        self._note(now, seen)
        self.may_grow = False
        living = [state for state in seen.participants if state.name not in self._dead_since]
        reasons = {state.end_reason for state in seen.participants if state.phase != RunPhase.FAILED} - {""}
        # A run that has finished, or stops for another reason than a restart, needs no recovery.
        if any(state.phase == RunPhase.FINISHED for state in seen.participants) or reasons - {RESTART}:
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
        """Forget fenced participants and kill hung ones. Then handle lost stages, or else a lost quorum."""
        if living:  # otherwise the driver has to see how the last ones have ended
            yield from (Forget(state.name) for state in seen.participants if self._is_fenced(now, state.name))
        yield from (Kill(state.name) for state in living if state.silent_s > HUNG_S)
        if self._waits_for_node(living):  # that may take hours, and a restart would not shorten it
            self._paused_since = math.inf
        # The mesh can give a lost stage to a newcomer only if `train.on_stage_lost` allows it, the run has begun, some
        # holder is left, and the stage's last holder has not ended with an error.
        can_replace = self._may_lose_stage and self._view > 0 and bool(self._holders) and not self._failure
        if (lost := self.lost_stages) and not can_replace:
            yield from self._without_stages(
                now, lost, has_culprit=any(state.is_at_fault for state in seen.participants)
            )
        elif self._view <= 0 and self._dead_since:  # the first decision needs every founder
            self._stop(now, "A participant was lost before the first step", save=False)
        elif seen.status is not None and self._is_newest(seen.status, living):
            yield from self._restore_quorum(now, seen.status, living)

    def _is_newest(self, status: MeshStatus, living: Sequence[ParticipantState]) -> bool:
        """Whether `status` describes the newest view that counts.

        Without guests, only the views of the living count: Ray's head tells them of a view that only the dead knew.
        """
        newest = self._view if has_guests(status) else max((state.view for state in living), default=self._view)
        return status.committed_view >= max(1, newest)

    def _note(self, now: float, seen: Observation) -> None:
        """Update the holders, the dead, the newest view, and since when a loss has paused the run."""
        for participant in seen.participants:
            if participant.name in self._dead_since:
                continue
            is_founder = participant.stage >= 0 and participant.view <= 0
            if participant.is_member or (is_founder and self._view <= 0):
                self._holders[participant.name] = participant.stage
            elif participant.stage >= 0 and self._holders.get(participant.name, participant.stage) != participant.stage:
                del self._holders[participant.name]  # it has moved, and fetches another stage
            if participant.phase in ENDED or participant.is_dead or participant.node not in seen.nodes:
                self._dead_since[participant.name] = -math.inf if participant.phase in ENDED else now
                if (stage := self._holders.pop(participant.name, None)) is not None and stage in self.lost_stages:
                    self._failure = participant.end_reason if participant.phase == RunPhase.FAILED else ""
        self._view = max([self._view, *(participant.view for participant in seen.participants)])
        if (status := seen.status) is not None and status.committed_view > 0:
            has_lost = any(vote.lost for vote in status.votes) or bool(self._dead_since)
            is_paused = has_lost and (self._is_member_paused(seen) or lacks_quorum(status))
            self._paused_since = min(self._paused_since, now) if is_paused else math.inf
            self._note_members(now, status, {participant.name for participant in seen.participants})

    def _note_members(self, now: float, status: MeshStatus, own: set[str]) -> None:
        """Note the members that this driver has not started: guests, and those lost under an earlier driver."""
        members = (*status.votes, *status.non_voters)
        for member in members:
            if member.lost and not member.is_guest and member.name not in own:  # it has died under an earlier driver
                self._dead_since.setdefault(member.name, now)
        guests = {member.name for member in members if member.is_guest and not member.lost}
        self._guests = frozenset(state.stage for state in status.participants if state.name in guests)
        self._have_guests_quorum = sum(vote.is_guest for vote in status.votes) >= status.quorum

    def _is_fenced(self, now: float, name: str) -> bool:
        return now - self._dead_since.get(name, math.inf) >= FENCE_S

    def _is_member_paused(self, seen: Observation) -> bool:
        """Whether any living member of the newest view reports a pause.

        Only the leader says that a stage is missing, and `seen.status` may be another member's.
        """
        members = (state for state in seen.participants if state.is_member and state.name not in self._dead_since)
        return any(state.phase == RunPhase.PAUSED and state.view == self._view for state in members)

    def _waits_for_node(self, living: Sequence[ParticipantState]) -> bool:
        """Whether a stage is lost, and the participants are too few for a restart to bring it back."""
        return bool(self.lost_stages) and len(living) < self._stages - len(self._guests)

    def _without_stages(self, now: float, lost: Sequence[int], *, has_culprit: bool) -> Iterator[Action]:
        """Restart or fail a run whose `lost` stages cannot be given to newcomers.

        `has_culprit`: the error has begun with one participant. It may then be that of its node, such as a broken GPU,
        so a restart is worth trying.
        """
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
        """Remove lost voters, or begin a restart if the run has been paused too long or no removal can help."""
        fenced = frozenset(name for name in self._dead_since if self._is_fenced(now, name))
        losses = Losses({state.name: state for state in living}, frozenset(self._dead_since), fenced, self._holders)
        if now - self._paused_since > self._stuck_s and self._dead_since:
            self._stop(now, "The remaining participants cannot continue", save=True)
        elif why := self._quorum.why_hopeless(status, losses):
            self._stop(now, why, save=True)
        if not self.why_restarting:
            yield from self._quorum.handle(now, status, losses)

    def _stop(self, now: float, why: str, *, save: bool) -> None:
        """Begin to stop the run for a restart, unless the guests could go on by themselves."""
        if not self._have_guests_quorum:
            self.why_restarting = why
            self._saves = save
            self._stop_ends_by = now + (self._save_s if save else STOP_S)

    def _finish_stop(self, now: float, living: Sequence[ParticipantState]) -> Iterator[Action]:
        """Wait for the members that save. Then end the rest, and wait for the leases of those that do not answer."""
        savers = [state for state in living if self._saves and state.is_member and state.silent_s < STOP_S]
        if not savers:
            self._saves = False
            self._stop_ends_by = min(self._stop_ends_by, now + STOP_S)
        yield from (Kill(state.name) for state in living if now > self._stop_ends_by or state.silent_s >= STOP_S)
        if living and now - self._sent_at >= REPEAT_S:  # a process that restarts forgets that it was asked
            self._sent_at = now
            yield StopForRestart(tuple(state.name for state in savers or living), self._saves)
        if not living and all(self._is_fenced(now, name) for name in self._dead_since):
            yield Restart(self.why_restarting, self._is_error)
