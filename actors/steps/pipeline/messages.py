"""The messages that carry microbatches through the stages and back, and that report on them.

A microbatch goes from its origin to the last stage in `Forward` messages, and its gradient returns in `Backward`
messages. `PipelineDone` and `MicrobatchDone` take the result to the origin and the leader. The rest report failures.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

from actors.steps.consensus.evidence import SignedAnswer
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.consensus.schema import Channel, Message, StepMessage
from actors.steps.shared.shard_jobs import PartFailure, Purpose
from sharding.finite import Origin
from sharding.plan.pairs import NO_TALLY, PairTally


@dataclass(frozen=True)
class Forward(StepMessage):
    """An activation for `stage`, or token ids for stage 0, with its tensors beside it."""

    channel = Channel.BOUNDARY
    needs_parameters = True

    step_id: int
    index: int
    purpose: Purpose
    stage: int
    route: PlannedRoute
    signed: tuple[SignedAnswer, ...] = ()
    """In a run that checks work: the signed statements of the sender's output and, if any, of its input."""

    @property
    def boundary(self) -> int:
        """The boundary it crosses; -1 for token ids on their way to stage 0."""
        return self.stage - 1


@dataclass(frozen=True)
class Backward(StepMessage):
    """The gradient of the activation that `stage` sent, with its tensors beside it."""

    channel = Channel.BOUNDARY

    step_id: int
    index: int
    stage: int
    loss: float
    route: PlannedRoute
    signed: tuple[SignedAnswer, ...] = ()
    """See `Forward.signed`."""

    @property
    def boundary(self) -> int:
        """The boundary it crosses; -1 from stage 0 to the origin."""
        return self.stage


class CopiedPass(ABC):
    """A base of extensions' messages that show a replica the tensors of another one's pass, so that it can check it."""

    boundary: int
    is_gradient: bool

    @property
    @abstractmethod
    def checked_stage(self) -> int:
        """The stage of both replicas."""

    @abstractmethod
    def original(self) -> Forward | Backward:
        """Return the message with which the tensors have crossed the boundary."""


@dataclass(frozen=True)
class PipelineDone(StepMessage):
    """To the origin: its microbatch is done (from stage 0 in training, from the last stage in validation)."""

    step_id: int
    index: int
    purpose: Purpose
    loss: float
    route: PlannedRoute
    tally: PairTally = NO_TALLY
    """The margins of a validation microbatch in preference tuning."""


@dataclass(frozen=True)
class MicrobatchDone(StepMessage):
    """From the origin to the leader: one of its microbatches is done."""

    step_id: int
    index: int
    purpose: Purpose
    loss: float
    route: PlannedRoute
    tally: PairTally = NO_TALLY
    """The margins of a validation microbatch in preference tuning."""


@dataclass(frozen=True)
class MicrobatchLate(StepMessage):
    """To the leader: a microbatch did not come back from the next participant of its route in time."""

    step_id: int
    index: int
    purpose: Purpose
    route: PlannedRoute
    peer: str
    """Peer id of that participant."""


@dataclass(frozen=True)
class SpoiltMicrobatch:
    """The microbatch of a job whose result was not finite."""

    step: int
    index: int
    """Within its step, or within the validation."""
    purpose: Purpose
    origin: Origin | None = None


@dataclass(frozen=True)
class Glitched(StepMessage):
    """To the voters: the sender has computed a value that is not finite, and has discarded its work of the round."""

    step_id: int
    number: int
    """A number that tells this report from the sender's others, so that it counts once."""
    error: str = ""
    """`PartFailure.summary`, if an exception has had that effect."""
    microbatch: SpoiltMicrobatch | None = None


@dataclass(frozen=True)
class NotFiniteReceived(StepMessage):
    """To the voters: the sender has dropped a microbatch, because what `peer` has sent of it is not finite."""

    step_id: int
    number: int
    """See `Glitched`."""
    peer: str
    purpose: Purpose
    index: int


@dataclass(frozen=True)
class PartFailed(Message):
    """To the founders (the trusted members): a user's own code has raised an exception in the sender's shards."""

    members_only = True

    number: int
    """See `Glitched`."""
    commit: int
    """The commit that the shards held."""
    place: str
    failure: PartFailure
    has_lost_state: bool
