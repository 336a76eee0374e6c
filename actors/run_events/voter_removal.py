"""Run events of a driver that removes lost voters automatically.

A run that has lost its quorum cannot commit. With `mesh.remove_voters_after_s`, the driver waits that long, and then
signs the removal of the lost voters with the owner's key, as `tessera remove-voters` would.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event

RISK = (
    "If a quorum of the voters is only out of reach, it continues there too, and the run splits into two models. A "
    "step that only the lost participants had agreed on is trained again."
)


@event("removal", Severity.WARNING)
class RemovalPlanned(RunEvent):
    """The owner has asked for removals beforehand."""

    after_s: float
    template = "lost voters are removed when the run has had no quorum for {after_s:g} s. " + RISK


@event("removal", Severity.WARNING)
class RemovalImpossible(RunEvent):
    """This driver cannot sign as the owner."""

    reason: str
    template = "mesh.remove_voters_after_s has no effect without the owner's key: {reason}"


@event("removal", Severity.WARNING)
class RemovalSigned(RunEvent):
    """The quorum has been missing for as long as the owner allows."""

    view: int
    participants: tuple[str, ...]
    after_s: float
    template = "view {view} has had no quorum for {after_s:g} s: the run is asked to continue without {participants}"
