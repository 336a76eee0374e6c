"""The options of `tessera host` and `tessera join` with which labs found a club in advance. Each ends by itself."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Sequence
from pathlib import Path

from rich.console import Console

from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.founding.cutting_anew import CuttingAnew
from orchestrator.club.founding.hosting import found_club, invite_labs
from orchestrator.club.founding.joining import approve_founding, declare_lab
from orchestrator.club.host import HostOptions
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.club.system import System
from orchestrator.config.given import from_argument
from orchestrator.config.job_files import check_folder_outside_job
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.joining.ticket_config import is_renewed
from orchestrator.run.joining.ticket_file import TICKET_FILE, read_tickets
from orchestrator.run.participants.tickets import Ticket, is_ticket

DEFAULTS = {
    "serve.after_training": "false",  # the jobs would keep their cards
}
_LIMIT = "layout.max_model_share"
NOT_WITH_FOUNDING = {
    "continues": "--continue",
    "start": "--from",
    "serves": "--serve",
    "abandons": "--abandon",
    "expect": "--expect",
    "check": "--check",
    "take_over": "--take-over",
    "service": "--service",
    "background": "--background",
}


def founds(options: argparse.Namespace) -> bool:
    """Whether a `tessera host` only takes a step of the founding."""
    return bool(getattr(options, "sites", "")) or getattr(options, "found", None) is not None


def _cuts_anew(options: argparse.Namespace) -> bool:
    return getattr(options, "cut_anew", None) is not None


def with_founding_options(options: argparse.Namespace) -> argparse.Namespace:
    """Return a host's options with the settings that --found has taken for files. Raises ConfigError."""
    words = [*(getattr(options, "found", None) or []), *(getattr(options, "cut_anew", None) or [])]
    if _cuts_anew(options) and not options.sites:
        raise ConfigError("--cut-anew needs --sites, with a participants file of all labs that are to train.")
    if not founds(options):
        return options
    _check_options(options)
    check_folder_outside_job("host --sites" if options.sites else "host --found")
    settings = [word for word in words if "=" in word and not Path(word).exists()]
    files = [word for word in words if word not in settings]
    return argparse.Namespace(**{**vars(options), "found": files, "set": [*options.set, *settings]})


def _check_options(options: argparse.Namespace) -> None:
    for name, flag in NOT_WITH_FOUNDING.items():
        if getattr(options, name, False):
            raise ConfigError(f"This command only prepares the labs' jobs, and ends. Leave {flag} out.")


def labs_defaults(given: Collection[str]) -> list[str]:
    """Return the settings that a founding adds to those with these keys. Its jobs remember them."""
    return [f"{key}={value}" for key, value in DEFAULTS.items() if key not in given]


def found_command(
    options: argparse.Namespace,
    config: RunConfig,
    training: Training,
    asked: HostOptions,
    given: frozenset[str],
    console: Console,
    system: System,
) -> int:
    """Run `tessera host --sites`, `--found` or `--cut-anew`, and return the exit code. Raises ValueError, OSError."""
    if _cuts_anew(options):
        return _cut_anew(options, config, training, given, console, system)
    if sites := getattr(options, "sites", ""):
        invite_labs(config, training, asked, given, sites, Path(), console, system, system.clock.wall)
    found_club(config, training, asked, given, [Path(file) for file in options.found], Path(), console, system)
    return 0


def _cut_anew(
    options: argparse.Namespace,
    config: RunConfig,
    training: Training,
    given: frozenset[str],
    console: Console,
    system: System,
) -> int:
    named = {key for setting in options.set for key in from_argument(setting)}
    if options.config or named - {"run_id", _LIMIT}:
        raise ConfigError(f"--cut-anew takes no config, and only {_LIMIT}. `tessera set` asks for other settings.")
    club = ClubFolder.at(training.folder) if training.folder.exists() else None
    if club is None:
        raise ConfigError(f"This home folder hosts no club called {training.run_id}, so it has nothing to cut anew.")
    say = console.print
    club = exchange_mail(club, system.network)
    limit = config.layout.max_model_share if _LIMIT in named else None
    cutting = CuttingAnew(club, training, config, given, Path(), say)
    request = cutting.ask(options.sites, [Path(file) for file in options.found], limit, system.clock.wall())
    return 0 if request is None else send_mail(club, say, system.network)


def declare_command(options: argparse.Namespace, settings: Sequence[str], console: Console) -> int:
    """Run `tessera join --sites`, and return the exit code. Raises ValueError, OSError."""
    _check_options(options)
    check_folder_outside_job("join --sites")
    texts = read_tickets(options.ticket_file) if options.ticket_file else []
    if is_ticket(options.ticket):
        texts.append(options.ticket)
    elif "=" in options.ticket:  # argparse has taken the first setting for the ticket
        settings = [options.ticket, *settings]
    if not texts:
        raise ConfigError(f"--sites needs your lab's tickets. Name the file that the host has sent with {TICKET_FILE}.")
    declare_lab([Ticket.decode(text, is_renewed) for text in texts], options.sites, settings, Path(), console)
    return 0


def approve_command(options: argparse.Namespace, console: Console) -> int:
    """Run `tessera join --approve`, and return the exit code. Raises ValueError, OSError."""
    _check_options(options)
    if not options.approve:
        raise ConfigError("--code goes with --approve, which names the file that the host has sent.")
    settings = [word for word in (options.ticket, *getattr(options, "set", ())) if word]
    if options.ticket_file or options.sites or not all(word.startswith("data.") for word in settings):
        raise ConfigError(
            "--approve takes no ticket, and only settings such as data.source. Give others to `tessera join --sites`."
        )
    return 0 if approve_founding(Path(options.approve), options.code, console, settings) else 1
