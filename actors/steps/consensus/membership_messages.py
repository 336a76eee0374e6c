"""Requests to join the run, to get a stage and to leave, and the messages that end the run or change its voters.

A participant without a stage sends `StageRequest`, fetches the state of the stage that it gets, and then sends
`AdmissionRequest`. It repeats a request until a decision grants it. The run's owner acts through signed messages:
`RemoveVoters`, `GrantPardon` and `ChangeSettings`.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.change_order import ChangeOrder
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.pardon import Pardon
from actors.steps.consensus.schema import AskingMessage, Message, SlotMessage


@dataclass(frozen=True)
class StageRequest(AskingMessage):
    """From a participant without a stage, to all: it needs one. Repeated until it has one."""

    slot: int
    """The newest decision that it knows."""
    generation: int
    name: str
    preferred_stage: int
    """The stage that it prefers, -1 for none."""
    memory: int
    """Bytes that it has for a stage, 0 if not known."""
    config_hash: str
    spare: bool = False
    """It wants to get no microbatches as long as other replicas of its stage do."""


@dataclass(frozen=True)
class LeaveRequest(AskingMessage):
    """From a member, to all: it wants to leave. Repeated until it is not in the view any more."""

    slot: int
    generation: int
    is_urgent: bool = False
    """Its node is about to go. If it is the last of its stage, the run pauses and saves, and then lets it go."""
    wants_checkpoint: bool = False
    """It no longer needs its disk and its link for a snapshot, which comes first."""
    saved_commit: int = -1
    """The commit of which another node has its snapshot, if that has to do without a checkpoint."""


@dataclass(frozen=True)
class StateAttestation(SlotMessage):
    """From a replica to the leader: a joiner of its stage holds the same parameters."""

    members_only = True

    slot: int
    ballot: int
    peer: str
    generation: int
    commit: int


@dataclass(frozen=True)
class RemoveVoters(Message):
    """From the run's owner, forwarded by all: these voters are permanently lost, and the others are to continue."""

    after_end = True

    view_number: int
    voters: dict[str, int]
    """Peer id -> generation."""
    signature: str
    """Hex of the owner's Ed25519 signature of `removal_text`."""


def removal_text(run_id: str, view_number: int, voters: dict[str, int]) -> bytes:
    """Return what the owner signs. It is valid for one run, one view and these voters only."""
    parts = ["tessera/dismiss/1", run_id, str(view_number), *(f"{peer}:{voters[peer]}" for peer in sorted(voters))]
    return "\n".join(parts).encode()


@dataclass(frozen=True)
class AdmissionRequest(AskingMessage):
    """From a participant that is not in the view, to all: it wants to join. Repeated until it is a member."""

    slot: int
    """The newest decision that it knows."""
    name: str
    stage: int
    report: MemberReport


@dataclass(frozen=True)
class RequestDenied(Message):
    """Answer to a request for a stage, or for a stage's state: why it is denied."""

    after_end = True

    reason: str
    final: bool = False
    """Whether the request will always be denied."""


@dataclass(frozen=True)
class Abort(Message):
    """To all: the run has ended for the sender, as it has failed, or a user has stopped it.

    The run ends for the receiver once more than `view.tolerated` voters, the bound on Byzantine faults, have sent it.
    """

    after_end = True

    reason: str
    stopped: bool = False
    """Whether a user ended it on purpose."""
    damaged_checkpoint: tuple[int, int] | None = None
    """Timeline and commit of the checkpoint that the run cannot begin with because it is damaged."""
    alone: bool = False
    """Whether only the sender cannot continue. The run can, if its stage has other replicas."""


@dataclass(frozen=True)
class GrantPardon(Message):
    """From a participant of the run's owner, to the voters: lift a conviction."""

    pardon: Pardon


@dataclass(frozen=True)
class ChangeSettings(Message):
    """From a participant of the run's owner, to the voters: go on with other settings after this round."""

    order: ChangeOrder
