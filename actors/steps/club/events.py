"""Run events that only the step protocol of a club raises."""

from __future__ import annotations

from actors.run_events.base import RunEvent, event


@event("disk")
class VoteResumed(RunEvent):
    """All voters are present and have compared their decisions, so a participant with a copied vote uses it."""

    participant: str
    template = "{participant} votes again: all voters are here, and none knows a later decision"
