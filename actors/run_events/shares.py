"""Run events about the limit on how much of the model one party gets to see.

A party's *share* is the fraction of the model in all stages that it holds or has held, its *holdings*.
`layout.max_model_share` limits it. Holdings are recorded, so that they still count after a resume.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("share", Severity.INFO)
class SiteAboveShare(RunEvent):
    """The owner has given a site more of the model than the run would give to any group."""

    share: float
    """The site's share of the model, including what it has held in the runs that this one resumes."""
    limit: float
    stages: int
    all_stages: int

    @property
    def sentence(self) -> str:
        """See `RunEvent`."""
        if self.stages == self.all_stages:
            return "this site has all stages, so whoever runs it can read the whole model"
        return (
            f"this site has, or has had before the resume, {self.share:.0%} of the model: more than "
            f"layout.max_model_share={self.limit:g}. It gets no further stages"
        )


@event("share", Severity.WARNING)
class HoldingsForgotten(RunEvent):
    """Earlier runs have had more participants than decisions can remember."""

    forgotten: int
    kept: int
    template = (
        "this run remembers what {kept} keys and groups have held, but not {forgotten} that have held less. "
        "Invite again with a new run_id, so that their tickets end"
    )


@event("share", Severity.WARNING)
class HoldingsNotRecorded(RunEvent):
    """The store has not taken the marks of an assignment."""

    reason: str
    template = "a resume before the next checkpoint would forget who has been given which stage: {reason}"


@event("wish", Severity.INFO)
class WishIgnored(RunEvent):
    """A guest has asked for a certain stage."""

    participant: str
    stage: int
    template = "{participant} has asked for stage {stage}, which is ignored without layout.guests_choose_stage=true"
