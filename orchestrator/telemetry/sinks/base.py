"""The interface of one telemetry output, such as the progress display or wandb.

An output is called a *sink*. `Telemetry` passes each commit, status, event and incident of a run to all its sinks.
"""

from __future__ import annotations

from typing import Protocol

from actors.interface.status import Event, MeshStatus
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.incidents.incident import Incident


class OutputDelayedError(Exception):
    """An output cannot write at the moment. It keeps what it has received, and tries again by itself."""


class OutputFailedError(Exception):
    """An output has given up. The message says why."""


class Sink(Protocol):
    """One output of `Telemetry`. It receives everything once, in order.

    If it raises anything but OutputDelayedError, it is disabled.

    `ReportSink` in actors.interface is not this: it is what participants see of the whole `Telemetry`.
    """

    def phase(self, text: str) -> None:
        """Show what is done before training starts."""

    def commit(self, record: CommitRecord) -> None:
        """Take a committed step."""

    def status(self, status: MeshStatus) -> None:
        """Take a snapshot of the mesh."""

    def event(self, event: Event) -> None:
        """Take an event as one participant reports it."""

    def incident(self, incident: Incident) -> None:
        """Take something that a user should read, once while it lasts and once when it has ended."""

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Finish this output. `outcome` is empty if the run continues without it."""
