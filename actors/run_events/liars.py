"""Run events that say whether a run has enough voters for `consensus.liars`.

A *liar* is a voter that breaks the protocol (a Byzantine fault). Tolerating f liars takes 3f + 1 voters in the
committed view. With fewer, the run goes on, but tolerates none.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


def too_few_voters(liars: int, voters: int) -> str:
    """Return the sentence that says what a run with this many voters lacks."""
    return (
        f"the run tolerates 0 liars instead of consensus.liars={liars}: that needs {3 * liars + 1} voters, and it has "
        f"{voters}"
    )


@event("liars", Severity.WARNING)
class LiarsNotTolerated(RunEvent):
    """The run begins with too few voters for the liars that it is to tolerate, or has lost too many."""

    view: int
    """Number of the committed view."""
    liars: int
    voters: int

    @property
    def sentence(self) -> str:
        return too_few_voters(self.liars, self.voters)


@event("liars", Severity.INFO)
class LiarsTolerated(RunEvent):
    """A run that had too few voters has enough now."""

    view: int
    liars: int
    voters: int
    template = "consensus.liars={liars} holds from now on, since the run has {voters} voters"
