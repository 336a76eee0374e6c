"""What a participant of an open run remembers beyond the core's state. None of it is stored."""

from __future__ import annotations

from actors.steps.core.policies import TrustPolicy
from actors.steps.core.step_state import StepContext
from actors.steps.open_run.trust.claim_memory import ClaimMemory
from actors.steps.open_run.trust.statements import Statements


class OpenRunState(TrustPolicy):
    """The state of `OpenRunTrust`."""

    def __init__(self) -> None:
        self.claims = ClaimMemory()
        """What this participant has measured of contributors as their leader."""
        self.statements = Statements()
        """What members have lately said about each other."""


def state_of(context: StepContext) -> OpenRunState:
    """Return the state of a participant whose run is open."""
    assert isinstance(context.trust, OpenRunState)
    return context.trust
