"""The host's lobby while she gathers people: its port, and what her terminal shows of it."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from rich.console import Console

from actors.participant.storage.state_dir import removed_machines
from orchestrator.artifacts.export.base_model import base_name
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.stored_state import RESTORED
from orchestrator.club.formats.notice import Notice
from orchestrator.club.life import events as life
from orchestrator.club.life.events import Present
from orchestrator.club.lobby_display import Arrival, LobbyDisplay, LobbyView
from orchestrator.club.network.lobby import LobbyPort
from orchestrator.club.network.port import SilentPort, bound_host
from orchestrator.club.system import System
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.offers import Shortfall


def awaited_after_restore(training: Training, present: Present) -> Shortfall | None:
    """Return why a host whose backup has no log must not found her club yet; None if she may.

    It may have been founded since. One of those whom she had invited then would bring its log, but a newcomer cannot.
    """
    mark = training.folder / RESTORED
    invited = set(training.invited()).intersection(mark.read_text().splitlines() if mark.exists() else ())
    come = {name for one in present.values() for name in (one.offer.name, one.offer.name.partition("_")[0])}
    if not invited or invited & come:
        return None
    return Shortfall(
        0.0,
        f"The club may have begun since your backup, so one of these has to come first: {', '.join(sorted(invited))}. "
        "If none will, the host takes their tickets back with `tessera revoke`, and repeats `tessera host`.",
    )


class HostLobby:
    """Carries out the effects `Publish`, `ShowLobby` and `CloseLobby`. Its methods raise ValueError and OSError.

    Args:
        training: with the addresses at which the port is open.
        config: the host's.
        console: shows who has come.
        system: of this machine.
    """

    def __init__(self, training: Training, config: RunConfig, console: Console, system: System) -> None:
        self._training = training
        self._console = console
        self._system = system
        self._silence = SilentPort(training)
        self._stack = contextlib.ExitStack()
        self._port: LobbyPort | None = None
        self._display: LobbyDisplay | None = None
        self.config = config
        """The host's, with the port of the display's page, which the run's page then takes over."""

    def publish(self, notice: Notice, signed: bytes) -> None:
        """Answer guests with a notice. The first one opens the lobby."""
        if self._port is None:
            config = self.config
            self._display = self._stack.enter_context(self._system.lobby_display(config, self._console))
            self.config = replace(config, telemetry=replace(config.telemetry, live_page_port=self._display.port))
            host = bound_host(self._training, config.mesh)
            self._port = self._stack.enter_context(self._system.lobby(self._training, host, signed, notice.charters))
        is_logged = notice.founders and notice.version > 1
        self._port.publish(signed, is_founded=bool(notice.founders), entry=notice.entry + 1 if is_logged else 0)

    def events(self) -> list[life.Event]:
        """Return what guests have done since the last call."""
        revoked = [*self._training.revoked(), *removed_machines(self._training.folder)]
        return list(self._port.events(revoked)) if self._port else []

    def show(self, drafted: RunConfig, own: Present, guests: Present, lack: Shortfall | None) -> None:
        """Show who has come for the run of the `drafted` config, and what is missing."""
        assert self._display is not None
        training = self._training
        offers = [one.offer for one in (*own.values(), *guests.values())]
        arrivals = tuple(Arrival(x.name, x.device, x.memory_bytes, x.flops, x.up_mbps) for x in offers)
        known = {*removed_machines(training.folder), *(one.name for one in offers)}
        awaited = tuple(name for name in training.invited() if name not in known)
        covered = lack.covered if lack else 1.0
        missing = lack.sentence if lack else ""
        if advice := self._silence.advice(self._system.clock.monotonic(), awaited=len(awaited), present=len(guests)):
            missing = f"{missing} {advice}"
        named = base_name(drafted.model) if drafted.model.is_pretrained else "a new model"
        view = LobbyView(training.run_id, named, training.contacts[0], arrivals, awaited, covered, missing)
        self._display.show(replace(view, is_founded=drafted.checkpoint.resumed is not None))

    def close(self) -> None:
        """Free the port. A further notice opens it again."""
        self._stack.close()
        self._port = None
