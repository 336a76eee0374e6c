"""The report of a run, as participants see it: they write it themselves after the driver has died."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from actors.interface.status import Event, MeshStatus
from actors.interface.tallies import Tally
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.proof import ProvenDecision


class ReportSink(Protocol):
    """Writes the report of a run. Repeated records and events are ignored.

    The orchestrator's `Telemetry` implements this. The protocol exists because participants must not import it.
    """

    def commit(self, record: CommitRecord) -> None:
        """Add a committed step."""

    def decided(self, proven: ProvenDecision) -> None:
        """Add a decision to the run's ledger."""

    def event(self, event: Event) -> None:
        """Add something that a user should know."""

    def status(self, status: MeshStatus) -> None:
        """Update the participants."""

    def finish(self, outcome: str, failure: str = "") -> None:
        """Write the final report. `outcome` is finished, failed or stopped."""


class ReportSinkOpener(Protocol):
    """Finds the report of a run. It travels to participants as part of their spec."""

    def __call__(self) -> ReportSink:
        """Open the report and continue what is there."""

    def leave_events(self, events: Sequence[Event]) -> None:
        """Leave events for the process that writes the report."""

    def written_decisions(self, after: int) -> Sequence[ProvenDecision]:
        """Return the next decisions after a slot that this node has written without a driver. Raises OSError."""

    def add_tallies(self, tallies: Sequence[Tally]) -> None:
        """Add serving records to those that the driver has written. Raises OSError."""
