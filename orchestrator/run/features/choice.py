"""Which features a driver has, and the adapters of those that need only one or two hooks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from actors.interface.status import MeshStatus
from actors.participant.storage.state_dir import owner_folder_at
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.core.steering_rules import CLUB_LEVEL
from actors.transport.security.identity import Owner
from checkpoint.storage.store import Store
from orchestrator.club.folder.earlier_cuts import EarlierCuts
from orchestrator.club.folder.missed_records import MissedRecords
from orchestrator.club.folder.wanted_scores import WantedScores
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.working_folder import restore_working_folder
from orchestrator.inference.evaluation.scheduled import ScheduledEvaluations, evaluation_job
from orchestrator.planning.averaging_advice import AveragingWatch
from orchestrator.run.control.kept_changes import ChangeKeeper
from orchestrator.run.features.catching_up import CatchingUp
from orchestrator.run.features.common_store import CommonStore
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.features.mirrored_checkpoints import MirroredCheckpoints
from orchestrator.run.features.profiler_traces import ProfilerTraces
from orchestrator.run.mirror.collecting import may_keep_on_nodes
from orchestrator.run.participants.report import continues_report
from orchestrator.run.participants.voter_removal import removal_by_setting
from orchestrator.run.preparation.layout_summary import layout_lines
from orchestrator.telemetry.ledger.cuts import first_era
from orchestrator.telemetry.ledger.genesis import Genesis


def features_of(context: DriverContext) -> Iterator[Feature]:
    """Make the features that a run's settings ask for. Raises ConfigError.

    They come one by one, so that the driver can close the earlier ones if a later one is refused. Doors and gateways
    are imported only if they are needed, since their libraries take seconds to load.
    """
    config = context.config
    site = config.site
    if context.has_attached:  # first, since other features begin at the report's newest step
        yield CatchingUp(context)
    yield StaysInFolder(context)
    if site.starts_all and site.trains:
        yield LayoutSummary(context)
    if config.telemetry.profile_steps and site.trains:
        yield ProfilerTraces(context)
    yield VoterRemoval(context)
    is_mirrored = bool(config.checkpoint.copies) if context.has_attached else not context.has_own_cluster
    if is_mirrored and may_keep_on_nodes(config):
        yield MirroredCheckpoints(context)
    needs_common_store = site.starts_all and site.trains and (config.checkpoint.is_sealed or config.layout.reserved)
    if needs_common_store and not (context.has_own_cluster or context.has_attached):
        yield CommonStore(context)
    if config.layout.reserved_stages and site.founds and site.trains:
        from orchestrator.open_run.door_and_page import DoorAndPage

        yield DoorAndPage(context)
    if config.telemetry.eval_tasks and config.mesh.hosted:
        yield from _club_evaluations(context)
    elif config.telemetry.eval_tasks and context.is_owner:
        yield Evaluations(context)
    elif config.telemetry.eval_tasks:
        context.notify("The site with the owner's key runs telemetry.eval_tasks, and this one does not.")
    if config.serve.answers:
        from orchestrator.inference.answering.gateway_feature import Gateway

        yield Gateway(context)
    if config.mesh.hosted:
        yield ClubRecords(context)
    if site.manages:  # a guest cannot change the settings
        yield AveragingAdvice(context)
    if config.checkpoint.url and site.trains and context.is_owner and not config.mesh.hosted:
        yield KeptChanges(context)


def _club_evaluations(context: DriverContext) -> Iterator[Feature]:
    """Each member evaluates for itself. A mistake in that must not keep its stage from the others."""
    if not context.config.site.trains:
        return
    try:
        feature = ClubEvaluations(context)
    except ConfigError as error:
        context.notify(f"This machine does not evaluate: {error}")
        return
    yield feature


class StaysInFolder(Feature):
    """Follows the working folder of a job when Ray unpacks it again."""

    def status(self, status: MeshStatus) -> None:
        """Any node that starts a participant may have replaced it."""
        restore_working_folder()

    def ended(self) -> None:
        """So may one that was asked for its checkpoints."""
        restore_working_folder()


class LayoutSummary(Feature):
    """Confirms how the run is split."""

    def opened(self) -> contextlib.AbstractContextManager[object]:
        """Print that before Ray is asked for anything."""
        for line in layout_lines(self.context.config):
            self.context.notify(line)
        return super().opened()


class VoterRemoval(Feature):
    """Removes lost voters, if a setting allows that."""

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Start the clock of the lost voters."""
        self._remove_lost = removal_by_setting(config, self.context.actors, self.context.telemetry.report)

    def status(self, status: MeshStatus) -> None:
        """Remove those that are due."""
        self._remove_lost(status)


class Evaluations(Feature):
    """Runs `telemetry.eval_tasks` on their schedule. Raises ConfigError."""

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._job = evaluation_job(context.config)
        self._schedule: ScheduledEvaluations | None = None

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Count from the newest step, so that a replaced driver does not repeat an evaluation."""
        context = self.context
        first = max(config.checkpoint.first_commit, context.telemetry.last_commit)
        every = config.telemetry.eval_every
        self.close()
        self._schedule = ScheduledEvaluations(self._job, every, first, context.folder, context.telemetry.report)

    def status(self, status: MeshStatus) -> None:
        """Report an evaluation that has ended, and start one that is due."""
        if self._schedule is not None:
            self._schedule.look(status)

    def close(self) -> None:
        """End the evaluation under way."""
        if self._schedule is not None:
            self._schedule.close()


class ClubEvaluations(Evaluations):
    """The same for a club's member, whose evaluations wait until the trustees have allowed it scores."""

    _wanted: WantedScores | None = None
    """The budget that the trustees have yet to agree on."""
    _told = ""

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """A head that is public needs no budget."""
        super().begin(config, genesis)
        if self._job.grant:
            self._wanted = WantedScores.of(config)

    def status(self, status: MeshStatus) -> None:
        """An evaluation that has become due meanwhile starts at once."""
        folder = self.context.config.site.folder
        if self._wanted is None or self._wanted.is_granted(folder):
            self._wanted = None
            super().status(status)
        elif status.level >= CLUB_LEVEL:
            with contextlib.suppress(OSError):  # the next status tries again
                self._wanted.write(folder)
            self._tell("Evaluations begin once the trustees have allowed them, with `tessera trustee approve`.")
        elif status.level:
            self._tell(f"This machine does not evaluate yet: that needs level {CLUB_LEVEL}. See `tessera upgrade`.")

    def _tell(self, sentence: str) -> None:
        if sentence != self._told:
            self._told = sentence
            self.context.notify(sentence)


class ClubRecords(Feature):
    """Completes a club member's records with what has happened while its machine was off."""

    _missed: MissedRecords | None = None
    _earlier: EarlierCuts | None = None

    def opened(self) -> contextlib.AbstractContextManager[object]:
        """Show the last known step at once. The club's command has locked the folder, so this need not wait for Ray."""
        context = self.context
        context.telemetry.record(context.folder, resume=context.has_attached or continues_report(context.config))
        context.telemetry.show_past()
        return super().opened()

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Fetch what was missed before the first poll."""
        self._missed = MissedRecords(config, self.context.telemetry.recovered)
        if genesis is not None and first_era(genesis.settings):
            store = Store.open(config.checkpoint.url)
            self._earlier = EarlierCuts(self.context.folder, store, genesis, self.context.telemetry.recovered)
            self._earlier.look()
        self._missed.look()

    def status(self, status: MeshStatus) -> None:
        """Look into the store if that is due."""
        if self._earlier is not None:
            self._earlier.look()
        if self._missed is not None:
            self._missed.look()

    def ended(self) -> None:
        """Fetch what the participants have stored last."""
        if self._earlier is not None:
            self._earlier.look(is_last=True)
        if self._missed is not None:
            self._missed.close()


class KeptChanges(Feature):
    """Orders a change of `tessera set` again if the run has ended before a checkpoint had it."""

    _keeper: ChangeKeeper | None = None

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Load the owner's key. A launch without a genesis has had none."""
        context = self.context
        if genesis is not None:
            owner = Owner.load(owner_folder_at(config.site, config.run_id))
            is_named = context.is_checkpoint_named
            self._keeper = ChangeKeeper(config, owner, context.notify, is_chosen=is_named, founders=genesis.signature)

    def status(self, status: MeshStatus) -> None:
        """Keep new changes, and repeat a lost one."""
        order = None if self._keeper is None else self._keeper.look(status)
        if order is not None:
            for actor in self.context.actors():
                actor.change_settings.remote(order)


class AveragingAdvice(Feature):
    """Tells the user if averaging takes too much of each step."""

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Begin to measure."""
        self._watch = AveragingWatch(config, self.context.telemetry.report)

    def commit(self, record: CommitRecord) -> None:
        """Take the times of a step."""
        self._watch.commit(record)
