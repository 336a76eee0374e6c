"""Shows who has come to a club and what is missing, in the terminal and on the live page."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Self

import jinja2
from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from orchestrator.telemetry.config import TelemetryConfig
from orchestrator.telemetry.format.text import flops, size
from orchestrator.telemetry.page.templating import page_environment, read_templates
from orchestrator.telemetry.sinks.live_page import PageServer

_SOURCES = read_templates("orchestrator.club")
COLUMNS = ("name", "device", "memory", "speed", "uplink")
HOW_TO_INVITE = "Invite each friend on your page, under Club, or with `tessera ticket --name Ada`."
FOLLOW = "The members' commands follow into the next run by themselves."


@dataclass(frozen=True)
class Arrival:
    """A machine that waits for the start."""

    name: str
    device: str
    memory_bytes: int
    flops: float
    up_mbps: float

    @property
    def cells(self) -> tuple[str, ...]:
        """Its row of the table. The machine itself has named its device."""
        uplink = f"{self.up_mbps:,.0f} Mbit/s" if self.up_mbps else "not measured"
        device = "".join(filter(str.isprintable, self.device))
        return self.name, device, size(self.memory_bytes), flops(self.flops), uplink


@dataclass(frozen=True)
class LobbyView:
    """The state of a host that gathers people."""

    run_id: str
    model: str
    address: str
    arrivals: tuple[Arrival, ...]
    invited: tuple[str, ...]
    """The names of those who have a ticket and are not here."""
    covered: float
    """The share of the model that the machines can hold."""
    missing: str
    """A sentence; empty when the run starts."""
    is_founded: bool = False
    """Whether the club has its stages already, and gathers its members for a later run."""

    @property
    def rows(self) -> list[tuple[str, ...]]:
        """The table of all people."""
        return [*(one.cells for one in self.arrivals), *((name, "not here", "", "", "") for name in self.invited)]

    @property
    def state(self) -> str:
        """What the host waits for."""
        missing = self.missing or "The run starts."
        return missing if self.is_founded else f"These machines can hold {self.covered:.0%} of the model. {missing}"


def lobby_page(view: LobbyView) -> str:
    """Return the page. It refreshes itself, and so turns into the run's page when that takes its address."""
    return _template().render(
        run_id=view.run_id,
        subtitle=f"Members connect to {view.address}",
        detail=view.model,
        state="waiting",
        is_live=True,
        view=view,
        columns=COLUMNS,
        how_to_invite=HOW_TO_INVITE,
    )


@cache
def _template() -> jinja2.Template:
    return page_environment(_SOURCES).get_template("lobby.html")


class LobbyDisplay:
    """A context manager. A terminal gets a table that is redrawn, and a log gets a line for each change."""

    def __init__(self, config: TelemetryConfig, console: Console) -> None:
        self._config = config
        self._console = console
        is_live = config.progress == "live" or (config.progress == "auto" and console.is_terminal)
        self._live = Live(console=console, auto_refresh=False, redirect_stdout=False) if is_live else None
        self._view: LobbyView | None = None
        self._server: PageServer | None = None
        self.port = config.live_page_port
        """The port of the page, which the run's page should take."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        if self._live is not None:
            self._live.stop()
        if self._server is not None:
            self._server.close()

    def show(self, view: LobbyView) -> None:
        """Show a state, unless it is the one before."""
        before = self._view
        self._view = view
        if before is None:
            self._begin(view)
        if view == before:
            return
        if self._live is not None:
            table = Table(*COLUMNS, box=None, pad_edge=False)
            for row in view.rows:
                table.add_row(*map(Text, row))
            bar = Table.grid()
            bar.add_row(ProgressBar(1.0, view.covered, 40))
            self._live.update(Group(table, bar, Text(view.state)), refresh=True)
            return
        known = {one.name for one in before.arrivals} if before else set()
        for name, device, memory, speed, uplink in (one.cells for one in view.arrivals if one.name not in known):
            machine = "" if view.is_founded else f": {device}, {memory}, {speed}, uplink {uplink}"
            self._say(f"{name} is here{machine}.")
        for name in sorted(known - {one.name for one in view.arrivals}):
            self._say(f"{name} has gone.")
        if before is None or view.state != before.state:
            self._say(view.state)

    def _begin(self, view: LobbyView) -> None:
        self._say(f"Hosting {view.run_id} at {view.address}. {FOLLOW if view.is_founded else HOW_TO_INVITE}")
        if self._config.live_page:
            try:
                self._server = PageServer(self.port, lambda: lobby_page(self._view or view).encode())
                self.port = self._server.port
                if self._config.verbose or self._config.live_page_port:  # otherwise the member's own page has it all
                    self._say(f"Live page: {self._server.url}")
            except OSError as error:
                self._say(f"There is no live page at port {self.port}: {error.strerror}.")
        if self._live is not None:
            self._live.start()

    def _say(self, line: str) -> None:
        self._console.print(Text(line))
