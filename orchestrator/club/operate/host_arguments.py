"""What a `tessera host` asks for, and the config that follows from that and from what its club remembers."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

from rich.console import Console

from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.moved_relay import meets_at_relay
from orchestrator.club.founding.cutting_anew import CuttingAnew
from orchestrator.club.founding.hosting import found_club, invite_labs
from orchestrator.club.host import HostOptions
from orchestrator.club.host_config import host_config, remembered_for, settings_in, taken_over_id
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.club.succession import is_succeeded
from orchestrator.club.system import System
from orchestrator.config.given import from_argument
from orchestrator.config.job_files import check_folder_outside_job
from orchestrator.config.loading import plain_values
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sources import from_arguments

_LABS_DEFAULTS = {
    "serve.after_training": "false",  # the jobs would keep their GPUs
}
"""What a founding adds to the given settings. Its jobs remember that."""
_LIMIT = "layout.max_model_share"
_CONTACTS = "mesh.contacts"


class Action(Enum):
    """What the command does."""

    PRINT = auto()
    """Print the resolved settings, or a service's file."""
    FOUND = auto()
    """Take a step of the founding of a club of labs, or of a new cut."""
    CHECK = auto()
    """Say whether the command would change the version."""
    TAKE_OVER = auto()
    """Become the host, and then run."""
    RUN = auto()


@dataclass(frozen=True)
class HostArguments:
    """The flags of `tessera host`, whose help explains them."""

    asked: HostOptions = dataclasses.field(default_factory=HostOptions)
    """Those that the running host needs."""
    config: str | Sequence[str] | None = None
    set: Sequence[str] = ()
    sites: str = ""
    found: Sequence[str] | None = None
    """None without the flag, which may be given without files. That also holds for the next one."""
    cut_anew: Sequence[str] | None = None
    check: bool = False
    take_over: bool = False
    service: bool = False
    dry_run: bool = False
    lan: bool = False
    verbose: bool = False

    @property
    def founds(self) -> bool:
        """Whether the command only takes a step of a founding."""
        return bool(self.sites) or self.found is not None

    @property
    def declarations(self) -> list[str]:
        """The files after `--found` and `--cut-anew`."""
        return [word for word in self._founding_words if "=" not in word or Path(word).exists()]

    @property
    def settings(self) -> list[str]:
        """All settings, with those that argparse has taken for files."""
        files = self.declarations
        return [*self.set, *(word for word in self._founding_words if word not in files)]

    @property
    def _founding_words(self) -> list[str]:
        return [*(self.found or ()), *(self.cut_anew or ())]

    def action(self, *, is_restarted: bool) -> Action:
        """Return what to do. A command that has started itself again has taken over already."""
        if self.dry_run or self.service:
            return Action.PRINT
        if self.founds:
            return Action.FOUND
        if self.check:
            return Action.CHECK
        return Action.TAKE_OVER if self.take_over and not is_restarted else Action.RUN


@dataclass(frozen=True)
class HostConfig:
    """What a host runs with."""

    config: RunConfig
    given: frozenset[str]
    """The keys of the settings that do not come from defaults."""
    asked: HostOptions


def arguments_in(folder: Path, settings: Sequence[str], *, continues: bool) -> HostArguments:
    """Return what a `tessera join` stands for in a folder from `hosting_labs_folder`, which has a host's settings."""
    run_id = f"run_id={json.dumps(folder.parent.name)}"
    asked = HostOptions(name=folder.name, continues=continues)
    if contacts := plain_values(from_arguments(settings), [_CONTACTS]).get(_CONTACTS):
        training = Training.find(f"{folder.parent.name}/{folder.name}")
        if meets_at_relay(ClubFolder.at(folder)):
            asked = replace(asked, relay=str(contacts[0] if isinstance(contacts, list) else contacts))
            settings = [setting for setting in settings if _CONTACTS not in from_argument(setting)]
        elif training is not None and not is_succeeded(training):
            raise ConfigError(f"{folder.name} hosts {training.run_id} at its own port, which `tessera host` can move.")
    return HostArguments(asked, set=[run_id, *settings])


def resolve_host_config(arguments: HostArguments, *, is_restarted: bool) -> HostConfig:
    """Combine a command's files, settings and flags with what its club remembers. Raises ValueError, OSError."""
    _check_founding(arguments)
    files = arguments.config
    name = arguments.asked.name
    settings = arguments.settings
    if arguments.take_over:  # also when the command has started itself again
        settings = [*taken_over_id(files, settings), *settings]
    takes_over = arguments.take_over and not is_restarted
    continues = arguments.asked.continues or bool(arguments.asked.start) or arguments.founds
    remembered = None if takes_over else remembered_for(files, settings, name, continues=continues)

    asked = replace(arguments.asked, from_files=settings_in(files))
    if remembered is not None and not asked.expect:
        asked = replace(asked, expect=remembered.expected)

    config, given = host_config(files, settings, name, takes_over=takes_over, remembered=remembered)
    defaults = [f"{key}={value}" for key, value in _LABS_DEFAULTS.items() if key not in given]
    if arguments.founds and defaults:
        config, given = host_config(files, [*defaults, *settings], name, remembered=remembered)
    return HostConfig(_with_flags(config, arguments), given, asked)


def _with_flags(config: RunConfig, arguments: HostArguments) -> RunConfig:
    telemetry = replace(config.telemetry, verbose=config.telemetry.verbose or arguments.verbose)
    serve = replace(config.serve, lan=config.serve.lan or arguments.lan)
    return replace(config, telemetry=telemetry, serve=serve)


def _check_founding(arguments: HostArguments) -> None:
    if arguments.cut_anew is not None and not arguments.sites:
        raise ConfigError("--cut-anew needs --sites, with a participants file of all labs that are to train.")
    if not arguments.founds:
        return
    asked = arguments.asked
    refuse_in_founding(
        {
            "--continue": asked.continues,
            "--from": asked.start,
            "--serve": asked.serves,
            "--abandon": asked.abandons,
            "--expect": asked.expect,
            "--check": arguments.check,
            "--take-over": arguments.take_over,
            "--service": arguments.service,
        }
    )
    check_folder_outside_job("host --sites" if arguments.sites else "host --found")


def refuse_in_founding(flags: Mapping[str, object]) -> None:
    """Raise ConfigError if one of these flags has a value, since a step of a founding starts no participant."""
    for flag, value in flags.items():
        if value:
            raise ConfigError(f"This command only prepares the labs' jobs, and ends. Leave {flag} out.")


def found(
    arguments: HostArguments,
    config: RunConfig,
    training: Training,
    asked: HostOptions,
    given: frozenset[str],
    console: Console,
    system: System,
) -> int:
    """Do what `--sites`, `--found` or `--cut-anew` ask for, and return the exit code. Raises ValueError, OSError."""
    if arguments.cut_anew is not None:
        return _cut_anew(arguments, config, training, given, console, system)
    if arguments.sites:
        invite_labs(config, training, asked, given, arguments.sites, Path(), console, system, system.clock.wall)
    found_club(config, training, asked, given, [Path(file) for file in arguments.declarations], Path(), console, system)
    return 0


def _cut_anew(
    arguments: HostArguments,
    config: RunConfig,
    training: Training,
    given: frozenset[str],
    console: Console,
    system: System,
) -> int:
    named = {key for setting in arguments.settings for key in from_argument(setting)}
    if arguments.config or named - {"run_id", _LIMIT}:
        raise ConfigError(f"--cut-anew takes no config, and only {_LIMIT}. `tessera set` asks for other settings.")
    club = ClubFolder.at(training.folder) if training.folder.exists() else None
    if club is None:
        raise ConfigError(f"This home folder hosts no club called {training.run_id}, so it has nothing to cut anew.")
    say = console.print
    club = exchange_mail(club, system.network)
    limit = config.layout.max_model_share if _LIMIT in named else None
    cutting = CuttingAnew(club, training, config, given, Path(), say)
    request = cutting.ask(arguments.sites, [Path(file) for file in arguments.declarations], limit, system.clock.wall())
    return 0 if request is None else send_mail(club, say, system.network)
