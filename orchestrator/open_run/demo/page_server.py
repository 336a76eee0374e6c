"""Serves the folder of a public page on loopback, in the place of a lab's web server."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from orchestrator.open_run.demo.machines import LOOPBACK


class _QuietHandler(SimpleHTTPRequestHandler):
    timeout = 60

    def log_message(self, format: str, *arguments: Any) -> None:
        """Keep requests out of the terminal."""

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # a tab was closed
            super().handle()


@contextlib.contextmanager
def served(folder: Path) -> Iterator[str]:
    """Serve a folder, which need not exist yet, and yield its URL."""
    with ThreadingHTTPServer((LOOPBACK, 0), partial(_QuietHandler, directory=str(folder))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{LOOPBACK}:{server.server_port}/"
        finally:
            server.shutdown()
