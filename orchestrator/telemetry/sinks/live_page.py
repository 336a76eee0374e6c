"""The report as a page in the browser while the run lasts, for this user only."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Protocol

from actors.interface.status import Event, MeshStatus
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.environment.output.own_account import is_own_account
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.report.report import Report

HOSTS = ("127.0.0.1", "localhost")
"""Names under which the page may be asked for. With any other name, a web site could read it through the browser."""
MAX_RENDER_SHARE = 0.02
"""Share of the time that is spent on making the page. With a long run, it is then a few seconds old."""
REQUEST_TIMEOUT_S = 10.0
RENDER_WAIT_S = 5.0
"""A request waits this long for a newer page. The thread that makes it comes by about once a second."""


class Panel(Protocol):
    """A part that an extension adds to the live page, with the requests that its script makes."""

    def content(self) -> tuple[str, str]:
        """Return its HTML and its script."""

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        """Answer a request for any path but that of the page, in the request's thread. It checks who is asking."""


class PageServer:
    """Serves one page on this machine. Raises OSError if the port is taken; with 0 it takes a free one."""

    def __init__(
        self, port: int, content: Callable[[], bytes], panel: Callable[[], Panel | None] = lambda: None
    ) -> None:
        class Handler(BaseHTTPRequestHandler):
            """Answers one request."""

            timeout = REQUEST_TIMEOUT_S

            def do_GET(self) -> None:
                """Send the page."""
                if self.headers.get("Host", "").rpartition(":")[0] not in HOSTS:
                    self.send_error(HTTPStatus.FORBIDDEN)
                elif self.path != "/":
                    self.do_POST()
                elif is_own_account(self.client_address, self.connection.getsockname()):
                    _send(self, content())
                else:
                    self.send_error(HTTPStatus.FORBIDDEN, explain="Only the account that started the run sees its page")

            def do_POST(self) -> None:
                """Pass on a request of the panel."""
                if (shown := panel()) is not None:
                    shown.answer(self)
                else:
                    self.send_error(HTTPStatus.NOT_FOUND)

            def log_message(self, format: str, *args: object) -> None:
                """Print nothing: the terminal shows the progress."""

        self._server = ThreadingHTTPServer((HOSTS[0], port), Handler)
        self.port = self._server.server_port
        self.url = f"http://{HOSTS[0]}:{self.port}"
        threading.Thread(target=self._server.serve_forever, name="live-page", daemon=True).start()

    def close(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()


def _send(request: BaseHTTPRequestHandler, content: bytes) -> None:
    request.send_response(HTTPStatus.OK)
    request.send_header("Content-Type", "text/html; charset=utf-8")
    request.send_header("Content-Length", str(len(content)))
    request.send_header("Cache-Control", "no-store")
    request.end_headers()
    request.wfile.write(content)


class LivePage:
    """Serves the page at `url`. It is made in the thread that reports the run, and only if somebody looks at it.

    Args:
        report: of the run.
        port: to listen at; 0: a free one.
        clock: in seconds.

    Raises OSError if the port is taken.
    """

    def __init__(self, report: Report, port: int = 0, clock: Callable[[], float] = time.monotonic) -> None:
        self._report = report
        self._clock = clock
        self._asked = threading.Event()
        self._is_current = threading.Event()
        """An event that is set while the page has all that the report knows."""
        self._content = b""
        self._panel: Panel | None = None
        self._render()
        self._next = clock()  # the empty page must not stand in for the first steps
        self._server = PageServer(port, self._newest, lambda: self._panel)
        self.url = self._server.url

    def show_panel(self, panel: Panel) -> None:
        """Show this panel from now on."""
        self._panel = panel
        self._render()
        self._next = self._clock()

    def _render(self) -> None:
        began = self._clock()
        markup, script = self._panel.content() if self._panel else ("", "")
        self._content = render_page(self._report.to_dict(), is_live=True, panel=markup, panel_script=script).encode()
        self._asked.clear()
        self._next = self._clock() + (self._clock() - began) / MAX_RENDER_SHARE
        self._is_current.set()

    def _render_if_asked(self) -> None:
        if self._asked.is_set() and self._clock() >= self._next:
            self._render()
        else:
            self._is_current.clear()

    def send(self, request: BaseHTTPRequestHandler) -> None:
        """Answer a request; called in its thread."""
        _send(request, self._newest())

    def _newest(self) -> bytes:
        self._asked.set()
        if self._clock() >= self._next:  # else it was made a moment ago
            self._is_current.wait(RENDER_WAIT_S)
        return self._content

    def phase(self, text: str) -> None:
        """Show it when somebody looks."""
        self._render_if_asked()

    def commit(self, record: CommitRecord) -> None:
        """Show the step when somebody looks."""
        self._render_if_asked()

    def status(self, status: MeshStatus) -> None:
        """Show the participants when somebody looks. Called several times a second."""
        self._render_if_asked()

    def event(self, event: Event) -> None:
        """Show it when the next status comes."""

    def incident(self, incident: Incident) -> None:
        """Show it when the next status comes."""

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Stop serving. Open pages keep what they show."""
        self._server.close()
