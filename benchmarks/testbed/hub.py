"""A server on this machine that answers for one model as the Hugging Face Hub does, and can misbehave."""

from __future__ import annotations

import contextlib
import hashlib
import re
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

NAME = "owner/tiny"
COMMIT = "c0" * 20


class LocalHub(ThreadingHTTPServer):
    """Serves a folder as the model NAME, and refuses owner/gated."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.files = {path.name: path.read_bytes() for path in folder.iterdir()}
        self.hashes = {name: hashlib.sha256(data).hexdigest() for name, data in self.files.items()}
        self.downloads: list[str] = []
        """The file of each GET request."""
        self.sent_bytes = 0
        """The bytes of all bodies, also of those that the client has not read to their end."""
        self.knows_ranges = True
        self.is_limited: Callable[[str], bool] = lambda name: False
        """Says whether a request for a file is refused with the status 429."""
        self.change: Callable[[bytes], bytes] = lambda body: body
        """Returns what is sent in the place of a body."""
        self.download_server: LocalHub | None = None
        """GET requests are redirected to it."""
        self.is_forbidden: Callable[[str], bool] = lambda name: False
        """Says whether a request for a file is refused with the status 403."""


@contextlib.contextmanager
def serving(folder: Path) -> Iterator[LocalHub]:
    """Run a server in a thread."""
    with LocalHub(folder) as hub:
        threading.Thread(target=hub.serve_forever, args=(0.01,)).start()
        try:
            yield hub
        finally:
            hub.shutdown()


class _Handler(BaseHTTPRequestHandler):
    server: LocalHub

    def do_HEAD(self) -> None:
        self._begin()

    def do_GET(self) -> None:
        name, body = self._begin()
        body = self.server.change(body)
        self.server.downloads.append(name)
        self.server.sent_bytes += len(body)
        with contextlib.suppress(ConnectionError):  # the client was killed
            self.wfile.write(body)

    def _begin(self) -> tuple[str, bytes]:
        """Send status and headers, and return the file's name and the body."""
        hub = self.server
        _, _, model, _, revision, name = [*self.path.split("/", 5), *[""] * 5][:6]
        error = {"tiny": "", "gated": "GatedRepo"}.get(model, "RepoNotFound")
        error = error or ("" if revision in ("main", COMMIT) else "RevisionNotFound")
        error = error or ("" if name in hub.files else "EntryNotFound")
        if hub.is_limited(name):
            status = 429
            headers = {"Retry-After": "7"}
            body = b""
        elif hub.is_forbidden(name):
            status = 403
            headers = {}
            body = b""
        elif hub.download_server is not None and self.command == "GET" and not error:
            status = 302
            headers = {"Location": hub.download_server.url + self.path}
            body = b""
        elif error:
            status = 401 if model == "gated" else 404
            headers = {"X-Error-Code": error}
            body = b""
        else:
            status = 200
            headers = {"ETag": f'"{hub.hashes[name]}"'}
            body = hub.files[name]
            if hub.knows_ranges and (asked := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))):
                headers["Content-Range"] = f"bytes {asked[1]}-{asked[2]}/{len(body)}"
                status = 206
                body = body[int(asked[1]) : int(asked[2]) + 1]
        self.send_response(status)
        for key, value in (headers | {"X-Repo-Commit": COMMIT, "Content-Length": str(len(body))}).items():
            self.send_header(key, value)
        self.end_headers()
        return name, body

    def log_message(self, format: str, *args: object) -> None:
        pass
