"""The club of labs that release 96966a0e has stored; the README beside its archives says how it was made."""

from __future__ import annotations

import contextlib
import io
import json
import subprocess
from pathlib import Path

import pytest

from actors.interface.spec import ParticipantSpec
from orchestrator.club.folder.remembered import remembered_join
from orchestrator.club.guest import GuestCommand
from orchestrator.club.host import HostCommand, HostOptions, training_of
from orchestrator.club.host_config import host_config, remembered_for
from orchestrator.club.log.head import current_notice
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.ticket_config import is_renewed, prepare
from orchestrator.tickets.site_tickets import site_specs
from orchestrator.tickets.ticket import Ticket
from tessera.own_parts import prepared
from tests.orchestrator.club.homes import UnmeasuredSystem
from tests.releases.clubs import state_home
from tests.releases.conftest import FOLDER

HOST = "north"
LABS = ("east", HOST, "south")
"""In the order of their stages."""
APPROVED = "approved"
TRAINING = "training"
STOPPED_AFTER = 14
"""The last committed step of the moment `TRAINING`."""
RELAY = "127.0.0.1:47570"
_EXPECTED = json.loads((FOLDER / "96966a0e" / "labs.json").read_text())
LOSSES = list(_EXPECTED["loss_of_step"].values())
HASHES = {int(step): hashes for step, hashes in _EXPECTED["hashes_after_step"].items()}


def unpack_labs(moment: str, to: Path) -> dict[str, Path]:
    """Unpack one of the two moments. Return each lab's HOME and working directory."""
    archive = FOLDER / "96966a0e" / f"labs-{moment}.tar.xz"
    subprocess.run(["tar", "--no-same-owner", "-xJf", archive, "-C", to], check=True)
    return {name: to / name for name in LABS}


def site_folder(home: Path) -> Path:
    """Return the folder with a lab's notice, vote, snapshots and checkpoints."""
    return state_home(home) / "tessera" / "joined" / "labs" / home.name


def log_in(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let this process work on a lab's login node."""
    monkeypatch.chdir(home)
    monkeypatch.setenv("XDG_STATE_HOME", str(state_home(home)))
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / ".cache"))


def job_spec(home: Path) -> ParticipantSpec:
    """Return the participant that the job of the lab which is logged in would start."""
    config = resolve_config(job_config(home))
    (spec,) = site_specs(config)
    return spec


def job_config(home: Path) -> RunConfig:
    """Return the config that the host's or the guest's command gives the job of the lab which is logged in."""
    return _host_config() if home.name == HOST else _guest_config(site_folder(home))


def _host_config() -> RunConfig:
    config, given = host_config([], [], remembered=remembered_for([], [], "", continues=False))
    options = HostOptions()
    training = training_of(config, options)
    system = UnmeasuredSystem()
    system.opened_port = lambda *_: contextlib.nullcontext(training.contacts)  # other tests may have its port
    console = PlainConsole(file=io.StringIO())
    with HostCommand(
        prepared(config), training, options, console, lambda text: None, given, system=system
    ).site() as site:
        return site


def _guest_config(site: Path) -> RunConfig:
    text, settings = remembered_join("", [])
    ticket = Ticket.decode(text, is_renewed)
    console = PlainConsole(file=io.StringIO())
    waiting = Waiting(prepare(ticket), lambda text: None, console)
    notice = current_notice(site, (site / site.name / "ca.pem").read_bytes())
    return GuestCommand(ticket, settings, waiting, console, UnmeasuredSystem()).config(notice)
