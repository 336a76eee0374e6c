"""Opens a member's page for as long as her command runs, at the same address each time."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self

import segno
from rich.console import Console

from actors.limits.allowance import LEAVE
from actors.transport.connections.sockets import lan_host
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.member_page.access import HOME_KEY, OWN_KEY, key_path, link_with_key, stored_key
from orchestrator.club.member_page.command_routes import CommandRoutes, HandOver
from orchestrator.club.member_page.server import PageServer, RunNow
from orchestrator.config.loading import as_settings
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.page_serving import loop_in_thread
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.participants.run_settings import flat

# The first port that a new member tries, and how many.
PORT = 7471
PORTS = 100

KEPT_SETTINGS = ("limits.", "serve.keys_file")
"""A command that the page starts in place of this one gets these, also if the club remembers others."""
PORT_FILE = "page.port"
"""The file with the page's port, in a member's folder."""
CLOSE_S = 3.0
HELD_SOCKET = "TESSERA_PAGE_SOCKET"
"""The variable with which a command that replaces its process finds its page's socket again, as `PID FD FOLDER`. So no
other program can take the port between two runs, and browsers wait instead of failing."""


class MemberPage:
    """A context manager. If no port is free, it says so, and the club goes on without a page.

    Args:
        folder: the member's, which this process has locked.
        config: with the settings of this machine.
        console: gets the address.
        announces: False if the command has only started itself again.
        hand_over: lets the host choose another version on the page. None for a caller that never replaces its process.
    """

    def __init__(
        self,
        folder: Path,
        config: RunConfig,
        console: Console,
        *,
        announces: bool = True,
        hand_over: HandOver | None = None,
    ) -> None:
        self._folder = folder
        self._config = config
        self._console = console
        self._announces = announces
        self._hand_over = hand_over
        self._has_handed_over = False
        self.run_now: Callable[[], RunNow] = RunNow
        """The command sets it when a run begins."""
        self._keys = KeyFile(config.serve.keys_file)
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        held = _held_socket(self._folder)
        if not self._config.telemetry.live_page:
            if held is not None:
                held.close()
            return self
        try:
            listener = self._stack.enter_context(self._listener(held))
        except OSError as error:
            self._say(f"This machine has no page now: {error.strerror}.")
            return self
        port = listener.getsockname()[1]
        serve = self._config.serve
        # So that the page is for the same people afterwards, also if the club remembers other settings.
        access = [f"serve.lan={serve.lan}".lower(), f"serve.require_keys={serve.require_keys}".lower()]
        defaults = dict(flat(as_settings(RunConfig())))
        own = ((key, value) for key, value in flat(as_settings(self._config)) if key.startswith(KEPT_SETTINGS))
        access += [f"{key}={json.dumps(value)}" for key, value in own if value != defaults[key]]
        commands = CommandRoutes(self._folder, self._leave_for if self._hand_over else None, access)
        own_key = stored_key(self._folder, self._keys, OWN_KEY) if serve.require_keys else ""
        server = PageServer(self._folder, self._keys, lambda: self.run_now(), own_key=own_key, commands=commands)
        loop = self._stack.enter_context(loop_in_thread("member-page"))
        asyncio.run_coroutine_threadsafe(server.start(listener), loop).result()

        def close() -> None:
            with contextlib.suppress(TimeoutError):  # the process ends soon
                asyncio.run_coroutine_threadsafe(server.close(), loop).result(CLOSE_S)

        self._stack.callback(close)
        self._stack.callback(self._hold, listener)
        if self._announces:
            self._announce(port, own_key)
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def _say(self, line: str) -> None:
        self._console.print(line)

    def _leave_for(self, arguments: Sequence[str]) -> None:
        assert self._hand_over is not None
        self._has_handed_over = True
        self._hand_over(arguments)

    def _hold(self, listener: socket.socket) -> None:
        """Keep the port until the process ends. A command that is told to end frees it for the one that follows."""
        is_told_to_end = INTERRUPTED.is_set() or ((self._folder / LEAVE).exists() and not self._has_handed_over)
        if self._hand_over is not None and not is_told_to_end:
            descriptor = os.dup(listener.fileno())
            os.set_inheritable(descriptor, True)
            os.environ[HELD_SOCKET] = f"{os.getpid()} {descriptor} {self._folder}"

    def _listener(self, held: socket.socket | None) -> socket.socket:
        """A port that another program has taken for a day stays this member's."""
        host = "0.0.0.0" if self._config.serve.lan else "127.0.0.1"
        if held is not None:
            held_host, port = held.getsockname()
            if held_host == host:
                return held
            held.close()
            with contextlib.suppress(OSError):
                return socket.create_server((host, port))
        own = _stored_port(self._folder)
        of_others = {_stored_port(one) for one in self._folder.parents[1].glob("*/*")}
        free = (one for one in range(PORT, PORT + PORTS) if one not in of_others)
        for port in [*filter(None, [own]), *free]:
            with contextlib.suppress(OSError):
                listener = socket.create_server((host, port))
                break
        else:
            listener = socket.create_server((host, 0))
        if own and listener.getsockname()[1] != own:
            self._say(f"Another program uses port {own}, so your page has another address today.")
            self._announces = True
        elif not own:
            with contextlib.suppress(OSError), atomic_write(self._folder / PORT_FILE) as file:
                file.write(str(listener.getsockname()[1]).encode())
        return listener

    def _announce(self, port: int, own_key: str) -> None:
        link = f"http://127.0.0.1:{port}"
        if own_key and self._console.is_terminal:
            link = link_with_key(link, own_key)
        elif own_key:  # a log is passed around
            link += f" (your key is in {key_path(self._folder, OWN_KEY)})"
        self._say(f"Your page, with the chat: {link}")
        if not self._config.serve.lan:
            return
        if (host := lan_host()) is None:
            self._say("This machine is in no home network now, so other devices cannot reach it.")
            return
        address = f"http://{host}:{port}"
        self._say(f"For other devices at home, with a key: {address}, and the API at {address}/v1")
        key = stored_key(self._folder, self._keys, HOME_KEY)
        if self._console.is_terminal:
            code = io.StringIO()
            segno.make(link_with_key(address, key), error="l").terminal(code, compact=True, border=2)
            self._console.print(code.getvalue(), style="bright_white on black", end="")
            self._say("The code has a key, so show it only to people who may chat. `tessera keys list` names it.")
        else:  # a log is passed around
            self._say("`tessera keys new phone` makes a key. In a terminal, this command shows one as a QR code.")


def _held_socket(folder: Path) -> socket.socket | None:
    process, _, rest = os.environ.pop(HELD_SOCKET, "").partition(" ")
    descriptor, _, owner = rest.partition(" ")
    if process != str(os.getpid()):  # a child has the variable, but not the socket
        return None
    held = socket.socket(fileno=int(descriptor))
    if owner != str(folder):
        held.close()
        return None
    held.set_inheritable(False)
    return held


def _stored_port(folder: Path) -> int:
    with contextlib.suppress(OSError, ValueError):
        return int((folder / PORT_FILE).read_text()) % (1 << 16)
    return 0
