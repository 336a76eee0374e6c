"""Decides when a scheduled fault is due at one participant. Pure, and also used by simulated worlds."""

from __future__ import annotations

from collections.abc import Sequence

from actors.interface.fault_schedule import LEADER, Fault, StepPhase
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.consensus.messages import Accept
from actors.steps.direct.messages import Loan
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.recovery.transfer_messages import TransferKind
from actors.steps.shared import effects
from actors.steps.shared.endpoints import has_handle
from actors.steps.shared.shard_jobs import JobKind, Purpose


def phases_of(effect: effects.Effect) -> tuple[StepPhase, ...]:
    """Return the phases of the step that begin when a participant carries out this effect."""
    match effect:
        case effects.Compute(job) if job.purpose is Purpose.TRAIN:
            if job.kind is JobKind.LOSS:
                return StepPhase.FORWARD, StepPhase.BACKWARD
            return (StepPhase.FORWARD,) if job.kind is JobKind.FORWARD else (StepPhase.BACKWARD,)
        case effects.ExportGradient():
            return (StepPhase.AVERAGING,)
        case effects.Send(_, ReadyToCommit()):
            return (StepPhase.PREPARED,)
        case effects.Send(_, Accept(decision=Decision(record=record))) if record is not None:
            return (StepPhase.PREPARED,)
        case effects.ApplyUpdate():
            return (StepPhase.DECIDED,)
        case effects.Send(_, Forward() | Backward(), payload) if has_handle(payload):
            return (StepPhase.SENDING,)
        case effects.FetchTensor():
            return (StepPhase.RECEIVING,)
        case effects.AverageGradient():
            return (StepPhase.SUMMING,)
        case effects.Send(_, Loan(offer)) if offer.part is TransferKind.STATE:
            return (StepPhase.LENDING,)
        case effects.LoadState(lender=lender) if lender:
            return (StepPhase.BORROWING,)
    return ()


def step_of(effect: effects.Effect, under_way: int) -> int:
    """Return the step to which an effect belongs. Effects that end a round belong to the round's last step."""
    if isinstance(effect, effects.ExportGradient | effects.ApplyUpdate):
        return effect.step + effect.length - 1
    return under_way


class Trigger:
    """The scheduled faults that may happen to one participant, each until it is due.

    Args:
        faults: the whole schedule; a fault is identified by its index in it.
        name: of the participant.
        stage: of the participant.
        replica: its index within the stage.
    """

    def __init__(self, faults: Sequence[Fault], name: str, stage: int, replica: int) -> None:
        self._open = {
            number: fault
            for number, fault in enumerate(faults)
            if LEADER in fault.who or fault.means(name, stage, replica)
        }
        self._place = (name, stage, replica)

    def timed(self) -> list[tuple[int, Fault]]:
        """Return the faults that are scheduled by time rather than by step, with their indices."""
        return [(number, fault) for number, fault in self._open.items() if fault.second is not None]

    def due(self, step: int, phase: StepPhase, *, leads: bool) -> list[tuple[int, Fault]]:
        """Remove and return the faults that are due when the participant begins `phase` of `step`."""
        # A pending fault that does not name this participant names `leader`, and applies only while it leads.
        due_faults = [
            (number, fault)
            for number, fault in self._open.items()
            if fault.step is not None
            and fault.step <= step
            and fault.phase is phase
            and (fault.means(*self._place) or leads)
        ]
        for number, _ in due_faults:
            del self._open[number]
        return due_faults
