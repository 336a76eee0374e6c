"""The messages of a spot check, in which a replica recomputes a pass of another replica of its stage.

The *witness*, a neighbour of the checked member on a route, sends a `CheckRequest` to the *twin*, which recomputes. The
twin sends a `RecordRequest` to the other neighbour, gets the pass's tensors from both as `Recorded`, and replies with a
`CheckResult`. An *answer* is the member's signature on the hashes of a pass's inputs and output. The last four messages
spread accusations and disputes, also about a replica's *part*, its contribution to the stage's average.

The checked member passes no message of a check on. Only inside one cluster does it get any.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.evidence import Evidence, PartFinding, SignedAnswer, TwinFinding
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.consensus.schema import Channel, Message, StepMessage
from actors.steps.pipeline.messages import Backward, CopiedPass, Forward
from actors.steps.shared.shard_jobs import Purpose


@dataclass(frozen=True)
class CheckOrder:
    """A witness wants a twin to compute again what the witness's neighbour on a route has computed."""

    step_id: int
    index: int
    route: PlannedRoute
    stage: int
    """The stage of the member that is checked, and of the twin."""
    witness: str
    twin: str
    seed: bytes
    """The seed of the random projections."""
    signature: bytes = b""
    """The witness's signature. Without it, the other neighbour gives the twin nothing."""
    is_routine: bool = False
    """Whether nothing speaks against the member so far, so that the check is not worth a swap of the twin's weights."""
    is_unsigned: bool = False
    """Whether the pass was not signed, as inside one cluster. The twin then asks the member to sign it."""

    @property
    def checked(self) -> str:
        """Peer id of the member that is checked."""
        return self.route.replicas[self.stage]

    @property
    def neighbours(self) -> tuple[str, ...]:
        """The sender of the checked member's input and, except at the last stage, the receiver of its activation."""
        hops = (self.route.origin, *self.route.replicas)  # the checked member is at `stage + 1`
        return hops[self.stage : self.stage + 3 : 2]


@dataclass(frozen=True)
class CheckRequest(StepMessage):
    """The witness asks the twin to carry out a check."""

    is_direct = True

    step_id: int
    order: CheckOrder


@dataclass(frozen=True)
class RecordRequest(StepMessage):
    """The twin asks the checked member's other neighbour for what has crossed that neighbour's boundary."""

    is_direct = True

    step_id: int
    order: CheckOrder


@dataclass(frozen=True)
class Recorded(StepMessage, CopiedPass):
    """A neighbour gives the twin a message that has crossed a boundary of its stage. The tensors travel beside it."""

    channel = Channel.BOUNDARY

    step_id: int
    order: CheckOrder
    boundary: int
    """The boundary that the message has crossed; -1 for the token ids that enter stage 0."""
    is_gradient: bool
    answer: SignedAnswer | None = None
    """The checked member's answer, if that member has sent the message."""

    @property
    def checked_stage(self) -> int:
        return self.order.stage

    def original(self) -> Forward | Backward:
        order = self.order
        if self.is_gradient:
            return Backward(self.step_id, order.index, self.boundary, 0.0, order.route)
        return Forward(self.step_id, order.index, Purpose.TRAIN, self.boundary + 1, order.route)


@dataclass(frozen=True)
class PassSigned(StepMessage):
    """The member that is checked gives the twin its answers of a pass that it had not signed."""

    is_direct = True

    step_id: int
    order: CheckOrder
    answers: tuple[SignedAnswer, ...]


@dataclass(frozen=True)
class RecordMissing(StepMessage):
    """A neighbour tells the twin that it has not kept the record which the check needs."""

    is_direct = True

    step_id: int
    order: CheckOrder


@dataclass(frozen=True)
class CheckResult(StepMessage):
    """The twin reports a check to the witness. There are no findings if the twin cannot compute them."""

    is_direct = True

    step_id: int
    seed: bytes
    findings: tuple[tuple[SignedAnswer, TwinFinding], ...] = ()
    other_inputs: bool = False
    """The member has signed other inputs than its neighbours have given to the twin."""


@dataclass(frozen=True)
class PartAccusation(Message):
    """To the other replicas of a stage: the sender has found a member's parts of the average wrong."""

    members_only = True

    finding: PartFinding


@dataclass(frozen=True)
class InputsDisputed(Message):
    """To the other replicas of a stage: the sender's last parts of the average may follow from wrong inputs."""

    members_only = True


@dataclass(frozen=True)
class Accusation(Message):
    """To the leader and the voters: evidence that suffices to convict."""

    members_only = is_direct = True

    evidence: Evidence


@dataclass(frozen=True)
class Dispute(Message):
    """To other members: replicas of a stage disagree, and nothing proves who is right."""

    members_only = True

    peer: str
    others: tuple[str, ...]
    of_parts: bool = False
    """Whether they disagree about the size of their parts of the average, and not about a microbatch."""
    in_round: bool = False
    """Whether it is about local steps, whose weights no twin has."""
