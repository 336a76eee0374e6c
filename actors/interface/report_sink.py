"""The report of a run, as participants see it: they write it themselves after the driver has died."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Protocol

from actors.interface.status import Event, MeshStatus
from actors.interface.tallies import Tally
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.proof import ProvenDecision

if TYPE_CHECKING:
    from actors.interface.packed import Packed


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


@dataclass(frozen=True)
class PackedOpener:
    """Implements `ReportSinkOpener`. The report's 500 modules are imported only once a driver has died."""

    packed: Packed[ReportSinkOpener]

    @cached_property
    def opener(self) -> ReportSinkOpener:
        """The opener itself. The first use takes about a second, so it must not be in the event loop."""
        return self.packed.unpack()

    def __call__(self) -> ReportSink:
        """Open the report and continue what is there."""
        return self.opener()

    def leave_events(self, events: Sequence[Event]) -> None:
        """Leave events for the process that writes the report."""
        self.opener.leave_events(events)

    def written_decisions(self, after: int) -> Sequence[ProvenDecision]:
        """Return the next decisions after a slot that this node has written without a driver. Raises OSError."""
        return self.opener.written_decisions(after)

    def add_tallies(self, tallies: Sequence[Tally]) -> None:
        """Add serving records to those that the driver has written. Raises OSError."""
        self.opener.add_tallies(tallies)
