"""Passes the requests of the live page's box on to the gateway, so that one forwarded port is enough for both."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler

from actors.inference.accounting.key_list import PREFIX
from orchestrator.environment.output.own_account import is_own_account
from orchestrator.inference.gateway.own_requests import is_own_request
from orchestrator.telemetry.page.templating import read_templates

TALK_BOX = read_templates("orchestrator.inference.answering")
PATHS = ("/v1/models", "/v1/completions", "/v1/chat/completions")
MAX_BODY = 4 << 20
ANSWER_S = 300.0
"""Longest silence of the gateway. A long prompt on busy stages takes minutes."""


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

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        """Answer a request as the gateway does. If the browser hangs up, so does this at the next token."""
        if request.path not in PATHS:
            request.send_error(HTTPStatus.NOT_FOUND)
            return
        length = request.headers.get("Content-Length", "0")
        if not is_own_request({name.title(): value for name, value in request.headers.items()}):
            request.send_error(HTTPStatus.FORBIDDEN)
            return
        if not (length.isdecimal() and len(length) < 10 and int(length) <= MAX_BODY):
            request.send_error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            return
        has_key = request.headers.get("Authorization", "").startswith(f"Bearer {PREFIX}")  # the gateway checks it
        if not (has_key or is_own_account(request.client_address, request.connection.getsockname())):
            request.send_error(HTTPStatus.UNAUTHORIZED)  # to the gateway, the request would be this user's
            return
        headers = {"Authorization": request.headers.get("Authorization", f"Bearer {self.key}")}
        with contextlib.closing(HTTPConnection(self.host, self.port, timeout=ANSWER_S)) as gateway:
            try:
                gateway.request(request.command, request.path, request.rfile.read(int(length)), headers)
                answer = gateway.getresponse()
            except (OSError, HTTPException, ValueError):
                request.send_error(HTTPStatus.BAD_GATEWAY)
                return
            with answer, contextlib.suppress(OSError, HTTPException):
                request.send_response(answer.status)
                request.send_header("Content-Type", answer.getheader("Content-Type", "application/json"))
                request.send_header("Cache-Control", "no-store")
                request.end_headers()
                while data := answer.read1():
                    request.wfile.write(data)
