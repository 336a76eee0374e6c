"""Passes the requests of a page's chat on to the gateway, so that one forwarded port is enough for both."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import aiohttp
from aiohttp import web

from actors.inference.accounting.key_list import PREFIX
from actors.transport.connections.address import join_address
from orchestrator.environment.output.own_account import is_own_transport
from orchestrator.inference.gateway.own_requests import is_own_request
from orchestrator.telemetry.page.templating import read_templates

TALK_BOX = read_templates("orchestrator.inference.answering")
PATHS = ("/v1/models", "/v1/completions", "/v1/chat/completions")
GATEWAY_TIMEOUT = aiohttp.ClientTimeout(sock_connect=10, sock_read=300)
"""The gateway may be silent for minutes: a long prompt on busy stages takes that long."""
_PASSED_ON = ("Content-Type", "Retry-After")


@dataclass(frozen=True)
class PageProxy:
    """Where the gateway listens. It is also the live page's `Panel` in which one talks to the model."""

    host: str
    port: int
    key: str = field(repr=False)
    """The key with which the page gets in; empty if its user needs an API key."""

    def content(self) -> tuple[str, str]:
        """Return the chat box and its script."""
        return TALK_BOX["talk_box.html"], TALK_BOX["talk_box.js"]

    @property
    def url(self) -> str:
        """The gateway's address, without a path."""
        return f"http://{join_address(self.host, self.port)}"

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Answer a request as the gateway does. If the browser hangs up, so does this."""
        if request.path not in PATHS:
            raise web.HTTPNotFound
        if not is_own_request(request.headers):
            raise web.HTTPForbidden
        has_key = request.headers.get("Authorization", "").startswith(f"Bearer {PREFIX}")  # the gateway checks it
        if not (has_key or is_own_transport(request.transport)):
            raise web.HTTPUnauthorized  # to the gateway, the request would be this user's
        headers = {"Authorization": request.headers.get("Authorization", f"Bearer {self.key}")}
        response = web.StreamResponse(headers={"Cache-Control": "no-store"})
        try:
            async with aiohttp.ClientSession(timeout=GATEWAY_TIMEOUT) as session:
                await forward(request, response, session, self.url, headers)
        except aiohttp.ClientError, TimeoutError, ValueError:
            raise web.HTTPBadGateway from None
        return response


async def forward(
    request: web.Request,
    response: web.StreamResponse,
    session: aiohttp.ClientSession,
    gateway_url: str,
    headers: Mapping[str, str],
) -> None:
    """Send a request to the gateway with these headers in place of its own, and stream the reply into `response`.

    Raises aiohttp.ClientError or TimeoutError if the gateway fails before the response has begun.
    """
    url = gateway_url + request.rel_url.raw_path
    try:
        async with session.request(request.method, url, data=await request.read(), headers=headers) as reply:
            response.set_status(reply.status)
            response.headers.update({name: reply.headers[name] for name in _PASSED_ON if name in reply.headers})
            await response.prepare(request)
            async for data in reply.content.iter_any():
                await response.write(data)
    except aiohttp.ClientError, TimeoutError:
        if not response.prepared:
            raise
        if request.transport is not None:  # so that the client does not take a part for the whole
            request.transport.abort()
