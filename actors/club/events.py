"""Run events of a club's admission."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("share", Severity.WARNING)
class AdmissionAwaited(RunEvent):
    """A newcomer to a club whose trustees admit has asked them."""

    participant: str
    stage: int
    code: str
    template = (
        "{participant} waits for a trustee to agree, on her page or with `tessera trustee approve`. "
        "Tell her the code {code} by phone; it is for stage {stage}"
    )
