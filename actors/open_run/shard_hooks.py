"""What an open run changes in the memory that shards need. Every run imports this file."""

from __future__ import annotations

from actors.interface.spec import ParticipantSections
from actors.steps.open_run.settings import has_flowing_rounds
from actors.steps.shared.setup import StepSections
from sharding.sections import Sections


def replica_counts(run: Sections) -> tuple[int, int] | None:
    """Contributors come and go, so a replica may be alone or share its stage, however many founders there are."""
    return (1, 2) if run.layout.reserved_stages else None


def spares_holders(run: ParticipantSections) -> bool:
    """A flowing round never waits for a holder to compute a large stage."""
    return has_flowing_rounds(StepSections(**StepSections.taken_from(run)))
