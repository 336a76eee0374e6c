"""The host's side of a club on a real machine: what her command asks for, and the effects of her state machine."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from rich.console import Console

from actors.limits.allowance import LEAVE
from actors.messaging.gossip_driver import read_saved
from actors.participant.storage.state_dir import CORRECTIONS, HEARD
from orchestrator.club.backup import remember_command
from orchestrator.club.duties import TICK_S, Duties
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import DECLARED, DEFAULT_NAME, Training
from orchestrator.club.folder.lab_seats import seated
from orchestrator.club.folder.remembered import remember_files
from orchestrator.club.folder.settings import (
    asked_settings,
    changed_settings,
    check_hostable,
    check_new_store,
    check_unchanged,
    settings_hash,
    with_own_store,
)
from orchestrator.club.folder.start import FOLLOWING, RESTART_S, end_command, start_lines, take_over_folder
from orchestrator.club.folder.state_disk import place_state
from orchestrator.club.folder.stored_state import (
    HOST_CONFIG,
    StoredState,
    keep_notice,
    mark_damaged,
    mark_finished,
    mark_given_up,
)
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import DraftedRun
from orchestrator.club.host_drafts import RunDrafter
from orchestrator.club.host_lobby import HostLobby, awaited_after_restore
from orchestrator.club.host_site import inspect_folder, prepare_site
from orchestrator.club.job_end import nothing_left, tell_of_end
from orchestrator.club.life import events as life
from orchestrator.club.life.driver import LifeDriver
from orchestrator.club.life.events import Present
from orchestrator.club.life.goals import Goal, HostRequest, Refusal, next_goal
from orchestrator.club.life.host_life import HostLife
from orchestrator.club.network.lobby import LOOK_S, heard_members, left_corrections
from orchestrator.club.network.port import with_port
from orchestrator.club.succession import known_addresses, with_inherited
from orchestrator.club.system import SYSTEM, System
from orchestrator.club.versions.contributions import accepted_codes
from orchestrator.club.versions.next_version import check_continuable
from orchestrator.club.versions.version_data import (
    data_name,
    text_hash,
)
from orchestrator.config.home_threads import with_most_cores
from orchestrator.config.loading import chosen_values
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.digest import digest
from orchestrator.planning.offers import Shortfall
from orchestrator.run.local.join_lock import running_join
from orchestrator.run.participants.report import check_report_folder, report_folder
from orchestrator.tickets.joining.clock import logging_failures
from orchestrator.tickets.joining.role import NothingToDoError, RunEnded
from orchestrator.tickets.people import checked_person

CALL_S = 60.0
"""The time between a waiting host's calls. One to a machine that is off holds her lobby up for seconds."""
ONLY_SERVES = "continue.done"
"""In her folder once `--continue` has had its version. A command that starts itself again then begins no other."""
MAX_CALLED = 8
"""So many members' addresses get her mail without having asked."""


@dataclass(frozen=True)
class HostOptions:
    """What a host says beside its config. A training remembers its name, port and address."""

    name: str = ""
    expect: int = 0
    """The number of people to wait for, with the host. With 0 the run starts as soon as the model is covered."""
    port: int = 0
    address: str = ""
    """`host` or `host:port` at which friends reach this machine."""
    relay: str = ""
    """`host` or `host:port` of the `tessera relay` at which they reach it instead."""
    continues: bool = False
    """This one and the next three are those of `HostRequest`."""
    start: int = 0
    serves: int = 0
    abandons: bool = False
    from_files: Mapping[str, Any] | None = None
    """The settings in the command's config files; None if it names none."""

    @property
    def changes_version(self) -> bool:
        """Whether the command may ask for another run than the one that is under way."""
        return bool(self.continues or self.start or self.serves or self.abandons)


def training_of(config: RunConfig, options: HostOptions) -> Training:
    """Return the training that a command continues or begins, without writing anything. Raises ConfigError."""
    check_hostable(config)
    if options.expect < 0 or options.expect == 1:
        raise ConfigError(f"--expect {options.expect} has to be at least 2: it counts you, too.")
    if min(options.start, options.serves) < 0:
        raise ConfigError("Versions count from 1. `tessera versions` lists them.")
    training = Training.find(config.run_id, options.name) or Training(
        config.run_id, checked_person(options.name or DEFAULT_NAME)
    )
    if options.name and checked_person(options.name) != training.name:
        club = ClubFolder.at(training.folder)  # a damaged backup may have lost the names of the tickets
        is_unused = not (training.invited() or training.revoked() or (club and club.notice.founders))
        raise ConfigError(
            f"This machine hosts {config.run_id} as {training.name}: leave --name out to go on, or choose another "
            "run_id for a new training run."
            + f" Nobody was invited to that club, so you can also delete {training.folder}."
            * is_unused
        )
    return with_port(training, config.mesh, options.port, options.address, options.relay)


def wish_of(config: RunConfig, options: HostOptions, *, is_restarted: bool = False) -> HostRequest:
    """Return what a command asks for. It reads the data, and tokenises them if they are new."""
    text = text_hash(config)
    training = Training.find(config.run_id, options.name)
    accepted = accepted_codes(ClubFolder.at(training.folder) if training else None)
    return HostRequest(
        settings_hash(asked_settings(config)),
        digest(text, *accepted)[:16] if accepted else text,
        data_name(config.data),
        continues=options.continues or bool(options.start),
        start=options.start,
        serves=options.serves,
        abandons=options.abandons,
        is_restarted=is_restarted,
    )


def replace_command(
    config: RunConfig,
    training: Training,
    options: HostOptions,
    given: frozenset[str],
    console: Console,
    system: System = SYSTEM,
) -> None:
    """End the host's command that is running, if this one asks for another run. Raises ValueError, OSError.

    A command that would be refused leaves the running one alone.
    """
    if running_join(training.folder) is None:
        return
    if HostCommand(config, training, options, console, lambda text: None, given, system=system).asks_for_another_run():
        console.print("Your earlier `tessera host` ends, and this one takes its place.")
        end_command(training.folder, system.clock)


class HostCommand:
    """Carries out the effects of `HostLife`. Its methods raise ValueError and OSError.

    Args:
        config: the user's, with the defaults of a host.
        training: whose folder this process has locked.
        options: of the command.
        console: shows who has come.
        note: tells other commands what this one waits for.
        given: see `Gathering`.
        is_restarted: see `HostRequest`.
        system: of this machine.
    """

    def __init__(
        self,
        config: RunConfig,
        training: Training,
        options: HostOptions,
        console: Console,
        note: Callable[[str], None],
        given: frozenset[str] = frozenset(),
        *,
        is_restarted: bool = False,
        system: System = SYSTEM,
    ) -> None:
        self._system = system
        config = with_most_cores(config, given)
        check_report_folder(report_folder(config))
        self._training = training
        self._folder = training.folder
        self._owner = training.owner()
        self._expect = options.expect
        self._from_files = options.from_files
        self._console = console
        self._say = console.print
        self._note = note
        self._calm_until = math.inf
        self._calls_at = math.inf
        self._waiting = ""
        """What `note` has got last."""
        self._given = given
        self._asked = asked_settings(config)
        self._own_settings = chosen_values(config, given)
        self._config = with_own_store(config, self._folder)
        if is_restarted and (self._folder / ONLY_SERVES).exists():
            options = replace(options, continues=False, start=0)
        wish = wish_of(config, replace(options, name=training.name), is_restarted=is_restarted)
        ends_with_training = not config.serve.after_training and bool(system.place.job)
        self._wish = replace(wish, relays=training.relays, ends_with_training=ends_with_training)
        self._life = HostLife(self._wish)
        self._driver = LifeDriver(self._life, self._execute, system.clock.monotonic)
        training.identity()
        self._duties = Duties(self._folder, self._say, config.limits, system.clock, system.network)
        self._look = logging_failures(self._duties.look, "duties")
        self._drafter = RunDrafter(self._config, given, self._own_settings, self._asked, console, system)
        self._lobby = HostLobby(training, self._config, console, system)
        self._started: Notice | None = None
        self._stop: Callable[[], None] = lambda: None
        self._restarts = False

    @contextlib.contextmanager
    def site(self) -> Iterator[RunConfig]:
        """Wait until a run can start, and yield its config. `tessera stop` ends the wait with KeyboardInterrupt."""
        standing = self._inspect()
        self._check(standing)
        take_over_folder(self._folder, self._say, self._system.clock)
        place_state(self._folder, self._config.limits.state_dir)
        if not self._wish.is_restarted:
            (self._folder / ONLY_SERVES).unlink(missing_ok=True)
        training = self._training
        with self._system.opened_port(training, self._config.mesh, self._say) as contacts:
            if training.invited() and training.contacts and training.contacts[0] not in contacts:
                self._say(
                    f"Earlier tickets name another address. Members add this to their command: --address {contacts[0]}"
                )
            asked = training.asked if _has_history(standing) else self._asked
            self._training = replace(training, contacts=contacts, asked=asked)
            self._training.save()
            self._lobby = HostLobby(self._training, self._config, self._console, self._system)
            if not (self._wish.is_restarted or _has_history(standing)):  # the friends may take days to come
                self._remember()
            self._calls_at = self._system.clock.monotonic() + CALL_S
            with contextlib.closing(self._lobby):
                self._driver.tell(life.Inspected(self._inspect()))
                while self._started is None:
                    self._wait_in_lobby()
            if not self._wish.is_restarted and self._is_config_of(self._started):
                self._remember()
            config = prepare_site(self._training, self._lobby.config, self._started)
            config = seated(config, self._started, training.name, self._given, self._system.free_memory)
            self._tell_start(config, self._started)
            yield config

    def _tell_start(self, config: RunConfig, notice: Notice) -> None:
        charters = self._club().state().charters if self._duties.entry else ()
        is_restarted = self._wish.is_restarted
        for line in start_lines(config, notice, self._training.name, is_restarted=is_restarted, charters=charters):
            self._say(line)
        has_gathered = self._drafter.gathering is not None
        if has_gathered and notice.is_first:
            self._say(f"The members now confirm the list of founders. Its code is {notice.charters[0].code}.")
        if not (has_gathered or is_restarted or notice.labs):
            self._say("If a member's machine is lost for good, invite somebody on your page to take its place.")

    def _remember(self) -> None:
        options = ["--expect", str(self._expect)] if self._expect else []  # the stages may be cut again
        remember_command(self._folder, ["host", *options], self._own_settings)
        if self._from_files is not None:
            remember_files(self._folder, self._from_files)

    def _is_config_of(self, notice: Notice) -> bool:
        """Whether this config is the one to remember: that of the newest version, or else any that goes on."""
        if notice.versions[-1:] and self._wish.settings == notice.versions[-1].settings:
            return True
        is_known = self._wish.settings in {one.settings for one in notice.versions}
        is_first = not (self._folder / HOST_CONFIG).exists() or len(notice.versions) <= 1
        return is_first and (is_known or not changed_settings(self._training, self._asked))

    @contextlib.contextmanager
    def watching(self, stop: Callable[[], None], steps: Callable[[], int] = int) -> Iterator[None]:
        """Do her duties while the run lasts, and call `stop` if the club turns out to need another one."""
        system = self._system
        folder = self._folder
        self._stop = stop
        notice = self._started
        assert notice is not None

        def tell_news() -> None:
            corrections = left_corrections(folder, self._owner.ca_pem, notice.charters)
            events: list[life.Event] = [*corrections, *heard_members(folder), life.Tick(steps(), self._duties.entry)]
            for event in events:
                self._driver.tell(event)

        def do_duties() -> None:
            self._duties.look(self._members(), has_run=True, is_paced=True)

        with_news = [*self._duties.folders, folder / self._training.name, folder / CORRECTIONS, folder / HEARD]
        with (
            system.repeating(system.on_changes(self._duties.folders, do_duties), TICK_S, "duties"),
            system.repeating(system.on_changes(with_news, tell_news), TICK_S, "notices"),
        ):
            yield

    def _members(self) -> list[str]:
        """Return where members have listened. Most call her, but one who has a new host would not."""
        saved = read_saved(self._folder / self._training.name).addresses
        return [one.removeprefix("tcp:") for one in saved][:MAX_CALLED]

    def ended(self, end: RunEnded) -> bool:
        """Store how the run has ended, and return whether the command has to start again."""
        self._driver.tell(end)
        return self._restarts

    def check(self) -> None:
        """Raise ConfigError if the command's settings do not fit the club. It changes nothing that a run uses."""
        self._check(self._inspect())

    def asks_for_another_run(self) -> bool:
        """Whether the command would not go on with the stored run. It changes nothing that a run uses.

        Raises ConfigError for all that would keep the next run from being drafted, such as data that cannot be read.
        """
        standing = self._inspect()
        self._check(standing)
        goal = next_goal(standing, self._wish)
        if isinstance(goal, Refusal):
            raise ConfigError(goal.reason)
        if isinstance(goal, Goal):
            self._drafter.check(self._training, goal)
        return isinstance(goal, Goal)

    def _inspect(self) -> StoredState:
        has_started = self._started is not None
        return inspect_folder(self._training, self._owner.ca_pem, self._config, self._wish, has_started=has_started)

    def _club(self) -> ClubFolder:
        club = ClubFolder.at(self._folder)
        assert club is not None
        return club

    def _check(self, standing: StoredState) -> None:
        """Refuse a config that does not fit the club, before anything is changed."""
        training = with_inherited(self._training, self._asked)
        if standing.awaits_first_jobs:  # `next_goal` compares the settings
            return
        if not _has_history(standing):
            if (self._folder / DECLARED).exists():
                raise ConfigError(f"{training.run_id} is not founded yet. `tessera host --found` says what is missing.")
            check_new_store(self._config)
        elif self._wish.continues:
            check_continuable(training.asked, self._asked, training.run_id)
        elif not self._wish.is_restarted and self._wish.settings not in {one.settings for one in standing.versions}:
            check_unchanged(training, self._asked)

    def _wait_in_lobby(self) -> None:
        self._system.clock.sleep(LOOK_S)
        if (self._folder / LEAVE).exists():
            raise KeyboardInterrupt
        self._look(self._due_calls(), is_paced=True)
        for event in [*self._lobby.events(), life.Tick(entry=self._duties.entry)]:
            self._driver.tell(event)

    def _due_calls(self) -> list[str]:
        """Return whom the waiting host calls now. If either has missed a succession, they would not come to her."""
        if self._system.clock.monotonic() < self._calls_at or not self._duties.entry:
            return []
        self._calls_at = self._system.clock.monotonic() + CALL_S
        return [one for one in known_addresses(self._club()) if one not in self._training.contacts][:MAX_CALLED]

    # Effects

    def _execute(self, effect: life.Effect) -> life.Event | None:
        match effect:
            case life.Inspect():
                return life.Inspected(self._inspect())
            case life.Draft(goal):
                self._system.gathering_for(DraftedRun(goal.number, goal.versions))
                notice = self._drafter.draft(self._training, goal)
                self._duties.offered = self._drafter.tokens
                return life.Drafted(notice)
            case life.Plan(present):
                doubt = None if self._duties.entry else awaited_after_restore(self._training, present)
                return life.Planned(doubt or self._drafter.plan(present, self._expect))
            case life.Keep(notice, signed, has_begun):
                participant = self._folder / self._training.name
                keep_notice(
                    self._folder, participant, notice, signed or notice.signed(self._owner), has_begun=has_begun
                )
            case life.Propose(notice):
                if self._drafter.propose(self._club(), notice, notice.signed(self._owner)):
                    self._look(is_paced=True)
            case life.MarkFinished(notice):
                mark_finished(self._folder, notice)
                tell_of_end(self._folder, notice, self._system)
            case life.EndJob():
                raise NothingToDoError(nothing_left(self._folder))
            case life.MarkGivenUp(notice):
                mark_given_up(self._folder, notice)
            case life.MarkDamaged(checkpoint):
                mark_damaged(self._folder, checkpoint)
            case life.Publish(notice):
                self._lobby.publish(notice, notice.signed(self._owner))
            case life.ShowLobby(present, lack):
                self._show(present, lack)
            case life.CloseLobby():
                self._lobby.close()
                self._waiting = ""
                self._note("")
            case life.StartRun(notice):
                self._started = notice
                if self._wish.continues and notice.serves and not self._life.is_provisional:
                    with contextlib.suppress(OSError):  # a full disk must not stop the run
                        (self._folder / ONLY_SERVES).touch()
            case life.StopRun():
                self._stop()
            case life.End(restarts):
                self._restarts = restarts
            case life.Say(text):
                self._say(text)
            case life.Refuse(text):
                raise ConfigError(text)
        return None

    def _show(self, guests: Present, lack: Shortfall | None) -> None:
        assert self._drafter.gathering is not None
        now = self._system.clock.monotonic()
        self._calm_until = min(self._calm_until, now + RESTART_S)
        is_founded = self._drafter.gathering.config.checkpoint.resumed is not None
        if lack is not None and is_founded and now < self._calm_until:  # the members' commands start again, too
            lack = replace(lack, sentence=FOLLOWING)
        if (waiting := lack.sentence.rstrip(".") if lack else "") != self._waiting:
            self._waiting = waiting
            self._note(waiting)
        self._lobby.show(self._drafter.gathering.config, self._drafter.own, guests, lack)


def _has_history(standing: StoredState) -> bool:
    """Whether the club's first training has begun or is approved, so that this command cannot change its settings."""
    return standing.has_begun or standing.has_history or standing.awaits_first_jobs
