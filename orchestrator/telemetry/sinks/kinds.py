"""The interfaces of the outputs that offer more than a `Sink`.

A `Sink` is any output of a run. These interfaces add what `Telemetry` needs of the display, the live page and the
trackers, so that it need not import their implementations.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Protocol

from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.base import Sink

if TYPE_CHECKING:
    from aiohttp import web


class ProgressDisplay(Sink):
    """Shows the steps in a terminal or a log."""

    @abstractmethod
    def go_on(self, report: Report) -> None:
        """Continue after the steps of a report, without showing them as new."""


class Panel(Protocol):
    """A part that an extension adds to the live page, with the requests that its script makes."""

    def content(self) -> tuple[str, str]:
        """Return its HTML and its script."""

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Answer a request for any path but that of the page, in the server's thread. It checks who is asking."""


class Page(Sink):
    """Shows the run in a browser while it lasts."""

    url: str

    @abstractmethod
    def show_panel(self, panel: Panel) -> None:
        """Show this panel from now on."""


class Tracker(Sink):
    """Logs to an experiment tracker, which may need a while to finish."""

    @abstractmethod
    def begin_closing(self, outcome: str) -> None:
        """Let the tracker finish, without waiting for it."""

    def sync_pattern(self) -> str:
        """Return the offline runs that the user can upload, for a shell. Most trackers have none."""
        return ""
