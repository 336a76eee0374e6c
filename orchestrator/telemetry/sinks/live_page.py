"""The report as a page in the browser while the run lasts, for this user only.

`PageServer` answers the browser from its own thread. The page is rendered in the thread that reports the run. So a
request just sets a flag, and `LivePage` renders the page with the next status or step. An open tab polls. It also holds
a WebSocket, through which it gets the final page when the run ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Callable

from aiohttp import web

from actors.interface.status import Event, MeshStatus
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.environment.output.own_account import is_own_transport
from orchestrator.environment.output.page_serving import loop_in_thread, serving
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.kinds import Page, Panel

HOSTS = ("127.0.0.1", "localhost")
"""Names under which the page may be asked for. With any other name, a web site could read it through the browser."""
MAX_RENDER_SHARE = 0.02
"""Share of the time that is spent on making the page. With a long run, it is then a few seconds old."""
MAX_BODY = 4 << 20
RENDER_WAIT_S = 5.0
"""A request waits this long for a newer page. The thread that makes it comes by about once a second."""
LAST_PAGE_S = 2.0
"""The time that the end of a run gives open tabs to take the last page."""
MAX_TABS = 64
"""The most tabs that can wait for the last page. Further ones only poll."""


class PageServer:
    """Serves one page on this machine, to this account only.

    Args:
        port: the port to listen on; 0 for a free one.
        content: returns the page. It is called in a thread, and may wait.
        panel: returns what answers requests for other paths.

    Raises OSError if the port is taken.
    """

    def __init__(
        self, port: int, content: Callable[[], bytes], panel: Callable[[], Panel | None] = lambda: None
    ) -> None:
        self._content = content
        self._panel = panel
        self._last_page: bytes | None = None
        self._tabs: set[web.WebSocketResponse] = set()
        app = web.Application(client_max_size=MAX_BODY)
        app.router.add_get("/last", self._await_end)
        app.add_routes(
            [web.get("/", self._page), web.get("/{rest:.+}", self._other), web.post("/{rest:.+}", self._other)]
        )
        server = contextlib.AsyncExitStack()
        with contextlib.ExitStack() as stack:
            listener = stack.enter_context(socket.create_server((HOSTS[0], port)))
            self.port: int = listener.getsockname()[1]
            loop = stack.enter_context(loop_in_thread("live-page"))
            asyncio.run_coroutine_threadsafe(server.enter_async_context(serving(app, listener)), loop).result()
            stack.callback(lambda: asyncio.run_coroutine_threadsafe(server.aclose(), loop).result())
            server.push_async_callback(self._send_last_page)
            self._stack = stack.pop_all()
        self.url = f"http://{HOSTS[0]}:{self.port}"

    @property
    def is_awaited(self) -> bool:
        """Whether an open tab waits for the last page."""
        return bool(self._tabs)

    def close(self, last_page: bytes | None = None) -> None:
        """Stop serving. Open tabs get `last_page` at once, since their next poll would come too late."""
        self._last_page = last_page
        self._stack.close()

    async def _page(self, request: web.Request) -> web.Response:
        _check_reader(request)
        content = await asyncio.to_thread(self._content)
        return web.Response(
            body=content, content_type="text/html", charset="utf-8", headers={"Cache-Control": "no-store"}
        )

    async def _await_end(self, request: web.Request) -> web.WebSocketResponse:
        _check_reader(request)
        if request.headers.get("Origin") != f"http://{request.host}":  # any web site may open a WebSocket
            raise web.HTTPForbidden
        if len(self._tabs) >= MAX_TABS:
            raise web.HTTPTooManyRequests
        tab = web.WebSocketResponse()
        await tab.prepare(request)
        self._tabs.add(tab)
        try:
            await tab.receive()  # a tab sends nothing, so this ends when either side closes
        finally:
            self._tabs.discard(tab)
        return tab

    async def _send_last_page(self) -> None:
        async def send(tab: web.WebSocketResponse) -> None:
            with contextlib.suppress(ConnectionError, TimeoutError):  # that tab then shows that it is cut off
                async with asyncio.timeout(LAST_PAGE_S):
                    if self._last_page is not None:
                        await tab.send_str(self._last_page.decode())
                    await tab.close()

        await asyncio.gather(*map(send, self._tabs))

    async def _other(self, request: web.Request) -> web.StreamResponse:
        if (panel := self._panel()) is None:
            raise web.HTTPNotFound
        return await panel.answer(request)


def _check_reader(request: web.Request) -> None:
    """Refuse a request for a foreign host name, or from another account of this machine."""
    if request.headers.get("Host", "").rpartition(":")[0] not in HOSTS:
        raise web.HTTPForbidden
    if not is_own_transport(request.transport):
        raise web.HTTPForbidden(text="Only the account that started the run sees its page.")


class LivePage(Page):
    """Serves the page at `url`. It is made in the thread that reports the run, and only if somebody looks at it.

    Args:
        report: the run's report.
        port: the port to listen on; 0 for a free one.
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
        """Render the page if a request waits and the time budget allows. Otherwise mark it as outdated."""
        if self._asked.is_set() and self._clock() >= self._next:
            self._render()
        else:
            self._is_current.clear()

    def _newest(self) -> bytes:
        """In a server thread: ask for a new page, wait for it for a limited time, and return the newest one."""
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
        """Show the end in the tabs that are open, and stop serving."""
        last_page = None
        try:
            if outcome and self._server.is_awaited:
                self._render()
                last_page = self._content
        finally:
            self._is_current.set()  # no newer page will come for a request that waits
            self._server.close(last_page)
