"""Collects the requests to get a stage, to join the run, and to leave it.

A newcomer first asks for a stage (`StageRequest`), fetches that stage's state, and then asks for a vote
(`AdmissionRequest`). Requests only wait here: the leader grants them with a change of view (`view_change.py`). A
*generation* numbers the processes of one participant, so that a restarted one is not taken for its predecessor.
"""

from __future__ import annotations

from enum import Enum

from actors.steps.consensus.contributors import MachineName
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.membership_messages import (
    AdmissionRequest,
    LeaveRequest,
    RequestDenied,
    StageRequest,
    StateAttestation,
)
from actors.steps.shared.checkpoint_rules import is_guest, is_step_saved
from actors.steps.shared.step_state import StepContext

JOIN_HEARTBEATS = 10
"""After this many heartbeats, a joiner is admitted even if it cannot reach some members of other stages."""


class StageDenial(Enum):
    """Why a participant gets no stage."""

    NO_FIT = "no stage fits into your memory and the share of the model that you may hold. Use a larger machine"
    ONE_FIT = (
        "only one stage fits into your memory, and the run needs another one more. A guest cannot choose its stage, so "
        "you get it when it is the slowest. The owner can allow it with layout.guests_choose_stage=true"
    )
    TICKET_USED = "another participant has used this ticket. Ask the run's owner for another one"
    NO_ROOM = (
        "the run has as many members, and remembers as many earlier ones, as its decisions can hold. Wait until others "
        "leave, or ask its owner to resume it from a checkpoint"
    )


class AdmissionQueue:
    """The open requests. Every member collects them, so that the next leader knows them, too."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.joiners: dict[str, AdmissionRequest] = {}
        self._since: dict[tuple[str, int], float] = {}
        """(Joiner, its generation) -> time of its first request."""
        self.stage_requests: dict[str, StageRequest] = {}
        """Participants without a stage."""
        self._asked_at: dict[str, float] = {}
        """When each of them first asked for one."""
        self.leaving: dict[str, int] = {}
        """Members that want to leave -> their generation."""
        self.urgent: dict[str, LeaveRequest] = {}
        """The newest request of each of them that cannot wait for a successor."""
        self.attested: dict[str, tuple[int, int]] = {}
        """Joiner -> its generation, and the commit of which a replica has attested that it holds the parameters."""
        self.reported_commits: dict[str, int] = {}
        """In a club of labs, the newest commit in each peer's last report. It is kept when the peer goes."""
        self.expelled: frozenset[str] = frozenset()
        """The peers that a club has removed. Nobody waits for them."""

    def note_commit(self, peer: str, report: MemberReport) -> None:
        """Remember the newest commit that a peer has in memory or on disk, in a run that waits for members' disks."""
        if self._context.setup.awaits_disks and peer in self._context.decision.assignments:
            self.reported_commits[peer] = max((report.commit, *report.snapshots))

    def newest_generation(self, peer: str) -> int:
        """Return the newest generation of a peer that has asked to join or for a stage; -1 if it has not."""
        join = self.joiners.get(peer)
        stage_request = self.stage_requests.get(peer)
        return max(
            join.report.generation if join is not None else -1,
            stage_request.generation if stage_request is not None else -1,
        )

    def receive(self, sender: str, message: AdmissionRequest | StageRequest | LeaveRequest | StateAttestation) -> bool:
        """Add a request; returns whether it is valid. A sender with another run config is refused."""
        if sender in self._context.decision.convicted:
            self._context.send(sender, RequestDenied("the run has removed this participant for wrong work", True))
            return False
        if sender in self._context.decision.liars_removed:
            self._context.send(sender, RequestDenied("the run has removed this participant, as it has lied", True))
            return False
        if self._is_void(sender):
            self._context.send(sender, RequestDenied("this ticket is from before the run was resumed", True))
            return False
        match message:
            case AdmissionRequest():
                if not self._same_config(sender, message.report.config_hash):
                    return False
                self.joiners[sender] = message
                self.note_commit(sender, message.report)
                self._since.setdefault((sender, message.report.generation), self._context.now)
            case StageRequest():
                if not self._same_config(sender, message.config_hash):
                    return False
                self.stage_requests[sender] = message
                self._asked_at.setdefault(sender, self._context.now)
            case LeaveRequest():
                self.leaving[sender] = message.generation
                # Only in a supervised run is a member saved before its node goes, and never a guest.
                if message.is_urgent and self._context.setup.is_supervised and not is_guest(self._context, sender):
                    self.urgent[sender] = message
            case StateAttestation() if not self._context.trust.counts_against(sender, message.peer):
                self._context.ignore("a contributor's word about a founder's state")
                return False
            case StateAttestation():
                self.attested[message.peer] = (message.generation, message.commit)
        return True

    def is_saved(self, peer: str) -> bool:
        """Whether an `urgent` member may go, because the state of the step under way is saved."""
        return is_step_saved(self._context) or self.urgent[peer].saved_commit == self._context.step

    def _is_void(self, peer: str) -> bool:
        """Whether an open run's admission server has issued a peer's ticket for an earlier start of the run.

        That also holds if the run has since been resumed as a closed one.
        """
        context = self._context
        machine = MachineName.parse(context.peers.names.get(peer, "")) if peer in context.peers.tickets else None
        return machine is not None and not context.trust.honours_admission(machine.timeline)

    def waited_for_stage(self, peer: str) -> float:
        """Return the seconds since a participant first asked for a stage."""
        return self._context.now - self._asked_at.get(peer, self._context.now)

    def deny(self, peer: str, denial: StageDenial) -> None:
        """Deny a participant a stage. Unless that is final, it may ask again."""
        self.stage_requests.pop(peer, None)
        if denial is StageDenial.NO_ROOM:
            self.joiners.pop(peer, None)
        self._context.send(peer, RequestDenied(denial.value, denial is StageDenial.TICKET_USED))

    def forget(self, peer: str) -> None:
        """Drop the requests of a participant that has gone."""
        self.joiners.pop(peer, None)
        self.stage_requests.pop(peer, None)

    def _same_config(self, sender: str, config_hash: str) -> bool:
        context = self._context
        if config_hash == context.setup.config_hash:
            return True
        context.send(sender, context.absence.answer_to_other_config(context.me.name))
        return False

    def begin_slot(self) -> None:
        """Remove requests that the last decision has granted."""
        self.joiners = {peer: join for peer, join in self.joiners.items() if not self._is_in(peer, join)}
        self.attested = {peer: attestation for peer, attestation in self.attested.items() if peer in self.joiners}
        assigned = self._context.decision.assignments
        view = self._context.view
        self.stage_requests = {peer: request for peer, request in self.stage_requests.items() if peer not in assigned}
        self._asked_at = {peer: at for peer, at in self._asked_at.items() if peer in self.stage_requests}
        self.leaving = {
            peer: generation for peer, generation in self.leaving.items() if view.is_admitted(peer, generation)
        }
        self.urgent = {peer: request for peer, request in self.urgent.items() if peer in self.leaving}
        waiting = {(peer, join.report.generation) for peer, join in self.joiners.items()}
        self._since = {key: since for key, since in self._since.items() if key in waiting}

    def long_waiting(self) -> set[str]:
        """Return joiners that need not reach all members any more."""
        enough = self._context.now - JOIN_HEARTBEATS * self._context.setup.heartbeat_s
        return {peer for (peer, _), since in self._since.items() if since <= enough}

    def _is_in(self, peer: str, join: AdmissionRequest) -> bool:
        member = self._context.view.member(peer)
        return member is not None and member.generation == join.report.generation
