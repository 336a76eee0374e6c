"""Turns the host's goal and the machines that have come into the notice of the club's next run, and proposes it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from rich.console import Console

from checkpoint.storage.bundles import Bundle
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.settings import (
    changed_settings,
    is_in_recipe,
)
from orchestrator.club.folder.stored_state import (
    newest_timeline,
)
from orchestrator.club.formats.charters import with_charter
from orchestrator.club.formats.notice import Application, Notice
from orchestrator.club.formats.versions import Version
from orchestrator.club.life.events import Present
from orchestrator.club.life.goals import Goal
from orchestrator.club.log.changes import BeginRun, Word
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.head import current_notice, stored_head
from orchestrator.club.log.rules import NotReadyError, RuleError, changed
from orchestrator.club.switching.cuts import with_later_rules
from orchestrator.club.system import System
from orchestrator.club.versions.contributions import accepted_files
from orchestrator.club.versions.learned_rows import remember_rows
from orchestrator.club.versions.next_version import NextVersion
from orchestrator.club.versions.room import room_for_training
from orchestrator.club.versions.shared_text import offer_tokens
from orchestrator.club.versions.starts import Gathering, later_serving_config, next_run
from orchestrator.club.versions.version_data import (
    empty_data_folder,
    keep_data,
    name_validation,
    scratch_folder,
)
from orchestrator.club.versions.version_sources import with_contributions
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.planning.offers import Offer, Shortfall
from orchestrator.run.preparation.resolve import founding_notes, resolve_data
from orchestrator.tickets.people import person_group
from orchestrator.trustees.owner_hooks import owner_key


class RunDrafter:
    """Carries out the effects `Draft`, `Plan` and `Propose`. Its methods raise ValueError and OSError.

    Args:
        config: the host's, with the club's store.
        given: see `Gathering`.
        own_settings: those that she has given, with their values.
        asked: as `asked_settings` returns them.
        console: for the person.
        system: of this machine.
    """

    def __init__(
        self,
        config: RunConfig,
        given: frozenset[str],
        own_settings: Mapping[str, Any],
        asked: dict[str, Any],
        console: Console,
        system: System,
    ) -> None:
        self._config = config
        self._given = given
        self._own_settings = own_settings
        self._asked = asked
        self._console = console
        self._say = console.print
        self._system = system
        self._offer: Offer | None = None
        self._proposals = 0
        self.gathering: Gathering | None = None
        """That of the newest draft."""
        self.own: Present = {}
        """The host's own application."""
        self.tokens: list[Bundle] = []
        """The tokens of the newest version that was drafted, if the members are to keep them."""

    def check(self, training: Training, goal: Goal) -> None:
        """Raise what `draft` would for the data of a later version, and change nothing that a run uses."""
        if goal.in_training is not None and goal.in_training.number > 1:
            with scratch_folder(training.folder, goal.in_training.number) as scratch:
                replace(self._next_version(training, goal), folder=scratch).resolved(PlainConsole(quiet=True))

    def gathering_for(self, training: Training, goal: Goal) -> Gathering:
        """Prepare the config and the data of a run, without measuring this machine. It may take minutes."""
        folder = training.folder
        notice = current_notice(folder, training.owner().ca_pem)
        if goal.in_training is None:
            assert notice is not None
            recipe = notice.recipe
            config = later_serving_config(self._config, notice, goal)
        else:
            recipe = {key: value for key, value in self._own_settings.items() if is_in_recipe(key, value)}
            config, version = self._with_data(training, goal, goal.in_training)
            for line in founding_notes(self._config, config):
                self._say(line)
            validation = name_validation(config, folder, version.number)
            version = replace(version, validation=validation, tokens=offer_tokens(config, self._say))
            self.tokens = [version.tokens] if version.tokens else []
            goal = replace(goal, versions=(*goal.versions[:-1], version))
        labs = notice.labs if notice is not None and config.checkpoint.resumed is not None else None
        if labs is not None and (head := stored_head(folder)) is not None:
            labs = head.state.labs
            if (later := head.state.later_cuts) is not None:
                config = with_later_rules(config, later)
        return Gathering(training, goal.number, config, self._given, goal, recipe, labs)

    def draft(self, training: Training, goal: Goal) -> Notice:
        """Return the notice to which guests apply. It may take minutes."""
        folder = training.folder
        notice = current_notice(folder, training.owner().ca_pem)
        self.gathering = self.gathering_for(training, goal)
        config = self.gathering.config
        name = training.name
        offer = self._offer = self._offer or self._system.offer(replace(self._config, model=config.model), name)
        store = with_charter(config.checkpoint, goal.charters) if goal.charters else config.checkpoint
        room = room_for_training(folder, notice, self._config.limits.disk_gb)
        own = Application("", str(owner_key(store).key.public), offer, newest_timeline(folder), room)
        self.own = {training.identity().peer_id: own.named(name, person_group(name))}
        return self.gathering.draft()

    def _with_data(self, training: Training, goal: Goal, version: Version) -> tuple[RunConfig, Version]:
        if version.number != 1:
            return self._next_version(training, goal).resolved(self._console)
        kept = empty_data_folder(training.folder, 1)
        config = keep_data(resolve_data(self._config, self._console), training.folder, kept)
        _, sources = with_contributions(config, training.name, (), self._say)
        if config.train.teaches:
            remember_rows(config.data, sources, training.folder, 1)
        return config, replace(version, steps=config.train.steps, sources=sources)

    def _next_version(self, training: Training, goal: Goal) -> NextVersion:
        club = ClubFolder.at(training.folder)
        assert club is not None
        differing = frozenset(changed_settings(training, self._asked))
        return NextVersion(self._config, self._given, differing, club.notice, goal, club.folder, accepted_files(club))

    def plan(self, guests: Present, expect: int) -> Notice | Shortfall:
        """Give out the stages to the host and these guests, or say what is missing."""
        assert self.gathering is not None
        return self.gathering.start({**self.own, **guests}, expect)

    def propose(self, club: ClubFolder, notice: Notice, signed: bytes) -> bool:
        """Ask the log for the run of a notice. Return False if the log has gone on, so that it needs another draft."""
        club_log = ClubLog(club.folder, club.state())
        if not club_log.state.entry == notice.entry > 0:
            return False
        begins = (one.intention.changes[-1] for one in club_log.requests())  # also those of an earlier command
        self._proposals = 1 + max([self._proposals, *(one.attempt for one in begins if isinstance(one, BeginRun))])
        intention = next_run(club_log.state, notice, signed, self._proposals)
        try:
            changed(club_log.state, intention)
        except (RuleError, NotReadyError) as error:
            self._say(f"The club's rules do not let the next run begin: {error}")
        if not club_log.own_keys(intention):
            self._say("This machine lacks the host's key. Restore a backup, or run `tessera trustee join`.")
        club_log.answer(intention, Word.AGREES)
        return True
