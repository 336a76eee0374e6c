"""The host's side of a club on a real machine: her folder, her lobby, and the config of her site."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from rich.console import Console

from actors.limits.allowance import LEAVE
from actors.membership.state.statements import revocation
from actors.messaging.gossip_driver import read_saved, save_revocations
from actors.participant.decision_archive import publish
from actors.participant.storage.state_dir import removed_machines
from actors.transport.connections.address import join_address
from checkpoint.storage.store import Store
from orchestrator.config.home_threads import with_most_cores
from orchestrator.config.loading import as_settings
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.digest import digest
from orchestrator.export.base_model import base_name
from orchestrator.hosting.backup import HOST_CONFIG, remember_command
from orchestrator.hosting.duties import TICK_S, Duties
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.folder.host_record import DEFAULT_NAME, FILE, Training, checked_person, person_group
from orchestrator.hosting.folder.settings import (
    DEFAULTS,
    as_noticed,
    asked_settings,
    changed_settings,
    check_hostable,
    check_new_store,
    check_unchanged,
    is_in_recipe,
    settings_hash,
    with_own_store,
)
from orchestrator.hosting.folder.start import end_command, start_lines, take_over_folder
from orchestrator.hosting.folder.stored_state import (
    StoredState,
    damaged_checkpoints,
    forget_damaged,
    keep_notice,
    last_members,
    mark_damaged,
    mark_finished,
    mark_given_up,
    newest_timeline,
    standing_of,
)
from orchestrator.hosting.folder.version_results import host_standing
from orchestrator.hosting.formats.charters import with_charter
from orchestrator.hosting.formats.notice import Application, Notice, write_founders
from orchestrator.hosting.formats.versions import Phase, version_of
from orchestrator.hosting.life import events as life
from orchestrator.hosting.life.driver import LifeDriver, logging_failures
from orchestrator.hosting.life.events import Present
from orchestrator.hosting.life.goals import Goal, HostRequest, Refusal, next_goal
from orchestrator.hosting.life.host_life import HostLife
from orchestrator.hosting.log.changes import BeginRun, Word
from orchestrator.hosting.log.club_log import ClubLog, upgrade_sentence
from orchestrator.hosting.log.head import current_notice
from orchestrator.hosting.log.rules import NotReadyError, RuleError, changed
from orchestrator.hosting.network.lobby import LOOK_S, LobbyPort, heard_members, left_corrections
from orchestrator.hosting.network.port import SilentPort, bound_host, with_port
from orchestrator.hosting.people.governance import Governance
from orchestrator.hosting.remembered import remember_files
from orchestrator.hosting.system import SYSTEM, System
from orchestrator.hosting.versions.contributions import accepted_codes, accepted_files
from orchestrator.hosting.versions.learned_rows import remember_rows
from orchestrator.hosting.versions.next_version import NextVersion, check_continuable
from orchestrator.hosting.versions.room import room_for_training
from orchestrator.hosting.versions.shared_text import offer_tokens, with_shared_tokens
from orchestrator.hosting.versions.starts import Gathering, later_serving_config, next_run
from orchestrator.hosting.versions.version_data import (
    data_name,
    drop_old_data,
    empty_data_folder,
    keep_data,
    name_validation,
    scratch_folder,
    text_hash,
    with_version_data,
)
from orchestrator.hosting.versions.version_sources import with_contributions
from orchestrator.planning.offers import Offer, Shortfall
from orchestrator.run.local.join_lock import running_join
from orchestrator.run.participants.report import check_report_folder, report_folder
from orchestrator.run.participants.run_settings import flat
from orchestrator.run.resolve import resolve_data
from orchestrator.telemetry.lobby import Arrival, LobbyDisplay, LobbyView
from orchestrator.trustee.sealed_run import owner_key
from orchestrator.trustee.stored_runs import StoredRuns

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


class SucceededError(ConfigError):
    """The machine of a former host can only be a guest."""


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


def loaded_for_host(load: Callable[[Mapping[str, Any]], RunConfig], name: str = "") -> RunConfig:
    """Return a host's config with the revision of the model that her club has begun with. Raises ConfigError.

    Args:
        load: returns the config of the command, given the defaults of its settings.
        name: hers, if the command has one.
    """
    try:
        config = load(DEFAULTS)
    except ValueError:  # the Hub's newest commit may be of a kind that Tessera refuses
        if (pinned := _with_a_clubs_revision(load, name)) is None:
            raise
        return pinned
    training = Training.find(config.run_id, name)
    club = ClubFolder.at(training.folder) if training else None
    if (
        club is None
        or not club.notice.founders
        or club.notice.settings.get("model.pretrained") != config.model.pretrained
    ):
        return config
    revision = club.notice.settings.get("model.revision", "")
    # The Hub may have another config.json by now.
    return load({**DEFAULTS, "model.revision": revision}) if revision not in ("", config.model.revision) else config


def _with_a_clubs_revision(load: Callable[[Mapping[str, Any]], RunConfig], name: str) -> RunConfig | None:
    for club in ClubFolder.all():
        settings = club.notice.settings
        if settings.get("model.revision") and (club.folder / FILE).exists() and name in ("", club.folder.name):
            with contextlib.suppress(ValueError):
                config = load({**DEFAULTS, "model.revision": settings["model.revision"]})
                if (config.run_id, config.model.pretrained) == (club.notice.run_id, settings.get("model.pretrained")):
                    return config
    return None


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
        console.print("Your earlier `tessera host` ends, and this one takes its place.", highlight=False)
        end_command(training.folder, system.clock)


@contextlib.contextmanager
def hosted_site(
    config: RunConfig,
    training: Training,
    expect: int,
    console: Console,
    note: Callable[[str], None],
    given: frozenset[str] = frozenset(),
) -> Iterator[RunConfig]:
    """Yield the config with which the host's driver starts; see `HostCommand`. Raises ValueError, OSError."""
    with HostCommand(config, training, HostOptions(expect=expect), console, note, given).site() as started:
        yield started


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
        self._say = partial(console.print, highlight=False, markup=False, soft_wrap=True)
        self._note = note
        self._given = given
        self._asked = asked_settings(config)
        self._own_settings = {key: value for key, value in flat(as_settings(config)) if key in given}
        self._config = with_own_store(config, self._folder)
        if is_restarted and (self._folder / ONLY_SERVES).exists():
            options = replace(options, continues=False, start=0)
        wish = wish_of(config, replace(options, name=training.name), is_restarted=is_restarted)
        self._wish = replace(wish, relays=training.relays)
        self._life = HostLife(self._wish)
        self._driver = LifeDriver(self._life, self._execute, system.clock.monotonic)
        training.identity()
        self._duties = Duties(self._folder, self._say, config.limits, system.clock, system.network)
        self._look = logging_failures(self._duties.look, "duties")
        self._proposals = 0
        self._offer: Offer | None = None
        self._lobby_stack = contextlib.ExitStack()
        self._lobby: LobbyPort | None = None
        self._display: LobbyDisplay | None = None
        self._gathering: Gathering | None = None
        self._own: Present = {}
        """The host's own application."""
        self._silence = SilentPort(training)
        self._started: Notice | None = None
        self._stop: Callable[[], None] = lambda: None
        self._restarts = False

    @contextlib.contextmanager
    def site(self) -> Iterator[RunConfig]:
        """Wait until a run can start, and yield its config. `tessera stop` ends the wait with KeyboardInterrupt."""
        standing = self._inspect()
        self._check(standing)
        take_over_folder(self._folder, self._say, self._system.clock)
        if not self._wish.is_restarted:
            (self._folder / ONLY_SERVES).unlink(missing_ok=True)
        training = self._training
        with self._system.opened_port(training, self._config.mesh, self._say) as contacts:
            if training.invited() and training.contacts and training.contacts[0] not in contacts:
                self._say(
                    f"Earlier tickets name another address. Friends add this to their command: --address {contacts[0]}"
                )
            asked = training.asked if _has_history(standing) else self._asked
            self._training = replace(training, contacts=contacts, asked=asked)
            self._training.save()
            self._silence = SilentPort(self._training)
            if not (self._wish.is_restarted or _has_history(standing)):  # the friends may take days to come
                self._remember()
            with self._lobby_stack:
                self._driver.tell(life.Inspected(self._inspect()))
                while self._started is None:
                    self._wait_in_lobby()
            if not self._wish.is_restarted and self._is_config_of(self._started):
                self._remember()
            yield self._site_config(self._started)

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

        def events() -> list[life.Event]:
            corrections = left_corrections(folder, self._owner.ca_pem, notice.charters)
            return [*corrections, *heard_members(folder), life.Tick(steps(), self._duties.entry)]

        with (
            system.repeating(lambda: self._duties.look(self._members(), has_run=True, is_paced=True), TICK_S, "duties"),
            self._driver.in_background(events, system.repeating),
        ):
            yield

    def _members(self) -> list[str]:
        """Return where members have listened. Most call her, but one who has a new host would not."""
        saved = read_saved(self._folder / self._training.name).addresses
        return [one.removeprefix("tcp:") for one in saved][:MAX_CALLED]

    def ended(self, end: life.RunEnded) -> bool:
        """Store how the run has ended, and return whether the command has to start again."""
        self._driver.tell(end)
        return self._restarts

    def asks_for_another_run(self) -> bool:
        """Whether the command would not go on with the stored run. It changes nothing that a run uses.

        Raises ConfigError for all that would keep the next run from being drafted, such as data that cannot be read.
        """
        standing = self._inspect()
        self._check(standing)
        goal = next_goal(standing, self._wish)
        if isinstance(goal, Refusal):
            raise ConfigError(goal.reason)
        if isinstance(goal, Goal) and standing.outdated and standing.has_history:
            if not standing.entry or self._lacks_stage_without(standing.outdated):
                raise ConfigError(f"{upgrade_sentence(standing.outdated)} Nothing has changed.")
            self._say(upgrade_sentence(standing.outdated))
        if isinstance(goal, Goal) and goal.in_training is not None and goal.in_training.number > 1:
            with scratch_folder(self._folder, goal.in_training.number) as scratch:
                replace(self._next_version(goal), folder=scratch).resolved(Console(quiet=True))
        return isinstance(goal, Goal)

    def _lacks_stage_without(self, names: Collection[str]) -> bool:
        rules = Governance(self._club())
        seats = tuple(one for one in rules.seats() if one.name not in names)
        return len(rules.stages_without_seat(replace(rules.charter, seats=seats))) > len(
            rules.stages_without_seat(rules.charter)
        )

    def _club(self) -> ClubFolder:
        club = ClubFolder.at(self._folder)
        assert club is not None
        return club

    def _next_version(self, goal: Goal) -> NextVersion:
        club = self._club()
        changed = frozenset(changed_settings(self._training, self._asked))
        return NextVersion(self._config, self._given, changed, club.notice, goal, self._folder, accepted_files(club))

    def _check(self, standing: StoredState) -> None:
        """Refuse a config that does not fit the club, before anything is changed."""
        training = self._training
        if not _has_history(standing):
            check_new_store(self._config)
        elif self._wish.continues:
            check_continuable(training.asked, self._asked, training.run_id)
        elif not self._wish.is_restarted and self._wish.settings not in {one.settings for one in standing.versions}:
            check_unchanged(training, self._asked)

    def _wait_in_lobby(self) -> None:
        self._system.clock.sleep(LOOK_S)
        if (self._folder / LEAVE).exists():
            raise KeyboardInterrupt
        self._look(is_paced=True)
        revoked = [*self._training.revoked(), *removed_machines(self._folder)]
        for event in [*(self._lobby.events(revoked) if self._lobby else ()), life.Tick(entry=self._duties.entry)]:
            self._driver.tell(event)

    # Effects

    def _execute(self, effect: life.Effect) -> life.Event | None:
        match effect:
            case life.Inspect():
                return life.Inspected(self._inspect())
            case life.Draft(goal):
                return life.Drafted(self._draft(goal))
            case life.Plan(present):
                return life.Planned(self._plan(present))
            case life.Keep(notice, signed, has_begun):
                participant = self._folder / self._training.name
                keep_notice(
                    self._folder, participant, notice, signed or notice.signed(self._owner), has_begun=has_begun
                )
            case life.Propose(notice):
                self._propose(notice)
            case life.MarkFinished(notice):
                mark_finished(self._folder, notice)
            case life.MarkGivenUp(notice):
                mark_given_up(self._folder, notice)
            case life.MarkDamaged(checkpoint):
                mark_damaged(self._folder, checkpoint)
            case life.Publish(notice):
                self._publish(notice)
            case life.ShowLobby(present, lack):
                self._show(present, lack)
            case life.CloseLobby():
                self._lobby_stack.close()
                self._lobby = None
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

    def _inspect(self) -> StoredState:
        folder = self._folder
        store = Store.open(self._config.checkpoint.url)
        notice = current_notice(folder, self._owner.ca_pem)
        standing = standing_of(folder, folder / self._training.name, notice)
        if notice is None:
            return standing
        members = last_members(folder / self._training.name, notice.run_id)
        others = {peer: name for peer, name in members.items() if name != self._training.name}
        standing = replace(standing, members=others)
        if standing.has_history and self._started is None:
            standing = replace(standing, outdated=tuple(ClubLog(folder, self._club().state()).outdated()))
        if standing.has_finished:  # the closing decision has the last loss
            publish(folder / self._training.name, store)
        last_commit = notice.versions[-1].last_commit
        if notice.phase is Phase.TRAINING and not last_commit:  # release 4eb6c0eb has not stored it
            last_commit = as_noticed(self._config, notice).total_steps
        wish = self._wish
        named = version_of(notice.versions, 0 if wish.is_restarted else wish.serves)
        forget_damaged(folder, named.damaged if named else ())
        standing = host_standing(standing, StoredRuns(store), last_commit, damaged_checkpoints(folder))
        if (
            self._started is None
            and standing.charters
            and standing.charters[-1].authority.encode() != self._owner.ca_pem
        ):
            raise SucceededError(f"{standing.charters[-1].host} is the host of {notice.run_id} now.")
        return standing

    def _draft(self, goal: Goal) -> Notice:
        notice = current_notice(self._folder, self._owner.ca_pem)
        recipe = notice.recipe if notice is not None else {}
        config = self._config
        version = goal.in_training
        if version is None:
            assert notice is not None
            config = later_serving_config(config, notice, goal)
        else:
            if version.number == 1:
                kept = empty_data_folder(self._folder, 1)
                config = keep_data(resolve_data(config, self._console), self._folder, kept)
                _, sources = with_contributions(config, self._training.name, (), self._say)
                version = replace(version, steps=config.train.steps, sources=sources)
                if config.train.teaches:
                    remember_rows(config.data, sources, self._folder, 1)
            else:
                config, version = self._next_version(goal).resolved(self._console)
            recipe = {key: value for key, value in self._own_settings.items() if is_in_recipe(key, value)}
            validation = name_validation(config, self._folder, version.number)
            version = replace(version, validation=validation, tokens=offer_tokens(config, self._say))
            self._duties.offered = [version.tokens] if version.tokens else []
            goal = replace(goal, versions=(*goal.versions[:-1], version))
        self._gathering = Gathering(self._training, goal.number, config, self._given, goal, recipe)
        name = self._training.name
        offer = self._offer = self._offer or self._system.offer(replace(self._config, model=config.model), name)
        store = with_charter(config.checkpoint, goal.charters) if goal.charters else config.checkpoint
        room = room_for_training(self._folder, notice, self._config.limits.disk_gb)
        own = Application("", str(owner_key(store).key.public), offer, newest_timeline(self._folder), room)
        self._own = {self._training.identity().peer_id: own.named(name, person_group(name))}
        return self._gathering.draft()

    def _plan(self, guests: Present) -> Notice | Shortfall:
        assert self._gathering is not None
        outcome = self._gathering.start({**self._own, **guests}, self._expect)
        self._note(outcome.sentence.rstrip(".") if isinstance(outcome, Shortfall) else "")
        return outcome

    def _propose(self, notice: Notice) -> None:
        club_log = ClubLog(self._folder, self._club().state())
        if club_log.state.entry == notice.entry > 0:  # else the state machine drafts again with the next entry
            begins = (one.intention.changes[-1] for one in club_log.requests())  # also those of an earlier command
            self._proposals = 1 + max([self._proposals, *(one.attempt for one in begins if isinstance(one, BeginRun))])
            intention = next_run(club_log.state, notice, notice.signed(self._owner), self._proposals)
            try:
                changed(club_log.state, intention)
            except (RuleError, NotReadyError) as error:
                self._say(f"The club's rules do not let the next run begin: {error}")
            if not club_log.own_keys(intention):
                self._say("This machine lacks the host's key. Restore a backup, or run `tessera trustee join`.")
            club_log.answer(intention, Word.AGREES)
            self._look(is_paced=True)

    def _publish(self, notice: Notice) -> None:
        signed = notice.signed(self._owner)
        if self._lobby is None:
            config = self._config
            self._display = self._lobby_stack.enter_context(self._system.lobby_display(config, self._console))
            self._config = replace(config, telemetry=replace(config.telemetry, live_page_port=self._display.port))
            host = bound_host(self._training, config.mesh)
            self._lobby = self._lobby_stack.enter_context(
                self._system.lobby(self._training, host, signed, notice.charters)
            )
        is_logged = notice.founders and notice.version > 1
        self._lobby.publish(signed, is_founded=bool(notice.founders), entry=notice.entry + 1 if is_logged else 0)

    def _show(self, guests: Present, lack: Shortfall | None) -> None:
        assert self._gathering is not None
        assert self._display is not None
        training = self._training
        model = self._gathering.config.model
        offers = [one.offer for one in (*self._own.values(), *guests.values())]
        arrivals = tuple(Arrival(x.name, x.device, x.memory_bytes, x.flops, x.up_mbps) for x in offers)
        known = {*removed_machines(self._folder), *(one.name for one in offers)}
        awaited = tuple(name for name in training.invited() if name not in known)
        covered = lack.covered if lack else 1.0
        missing = lack.sentence if lack else ""
        if advice := self._silence.advice(self._system.clock.monotonic(), awaited=len(awaited), present=len(guests)):
            missing = f"{missing} {advice}"
        named = base_name(model) if model.is_pretrained else "a new model"
        view = LobbyView(training.run_id, named, training.contacts[0], arrivals, awaited, covered, missing)
        self._display.show(replace(view, is_founded=self._gathering.config.checkpoint.resumed is not None))

    def _site_config(self, notice: Notice) -> RunConfig:
        training = self._training
        # She has founded every run but one that the members have begun while she was off.
        founds = any(one.name == training.name for one in notice.founders)
        if founds:
            write_founders(self._folder, notice)
        revoked = [revocation(training.run_id, name, self._owner.sign) for name in training.revoked()]
        save_revocations(self._folder / training.name, revoked)
        started = as_noticed(self._config, notice)
        if (version := notice.in_training) is not None:
            started = with_version_data(started, self._folder, version, self._config.data)
            if started.data.source == NO_CORPUS:
                started = with_shared_tokens(started, self._folder, notice)
            drop_old_data(self._folder, version.number)
        mesh = replace(
            started.mesh,
            invitation_dir=str(self._folder),
            participants=[training.name],
            joins=not founds,
            contacts=list(training.meeting_places),
            listen=join_address(bound_host(training, self._config.mesh), training.port),
            advertise=training.contacts[0],
            relay=training.address if training.is_relayed else "",
            relays=list(training.further_relays),
        )
        charters = self._club().state().charters if self._duties.entry else ()
        for line in start_lines(
            started, notice, training.name, is_restarted=self._wish.is_restarted, charters=charters
        ):
            self._say(line)
        if self._gathering is not None and notice.is_first and started.checkpoint.admission == "trustees":
            self._say(f"Your friends now confirm the list of founders. Its code is {notice.charters[0].code}.")
        if self._gathering is None and not self._wish.is_restarted:
            self._say("If a friend's machine is lost for good, invite somebody on your page to take its place.")
        return replace(started, mesh=mesh)


def _has_history(standing: StoredState) -> bool:
    """Whether the club's first training has begun, so that its settings cannot change any more."""
    return standing.has_begun or standing.has_history
