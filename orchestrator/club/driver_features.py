"""What the driver of a club's member does beside launching and watching."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

from actors.interface.status import MeshStatus
from actors.limits.allowance import LEAVE
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.earlier_cuts import EarlierCuts
from orchestrator.club.folder.missed_records import MissedRecords
from orchestrator.club.folder.wanted_scores import WantedScores, head_holders, standing_grant
from orchestrator.club.log.run_rules import training_timeline
from orchestrator.club.switching.cuts import approved_plan
from orchestrator.club.trustees.answering import member_trustee
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.inference.evaluation.scheduled import Evaluations
from orchestrator.run.cluster.machines import living_hosts
from orchestrator.run.ending.errors import RunFailedError
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.features.extension import SiteKind
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.participants.report import continues_report
from orchestrator.slurm.job import SlurmError, is_running, requeue
from orchestrator.telemetry.incidents.incident import all_names
from orchestrator.telemetry.records.eras import first_era
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.trustees.members import member_key
from orchestrator.trustees.owner_hooks import owner_key


class ClubSite(SiteKind):
    """The machine of a club's host, or of one of its members."""

    refuses_finished_run = False  # the run may still lack its last checkpoint
    shows_scores = False  # the club says them when its version is ready
    first_phase = "starting"
    is_patient = True
    rests = True
    keeps_changes = False
    stopped_by_others = "stopped for all by its host. The same commands bring the club back"

    def __init__(self, *, trains: bool) -> None:
        self.needs_warnings = not trains  # the host has seen those of a training run while she gathered its members

    def why_another_run_follows(self, config: RunConfig) -> str:
        """Labs go on with another cut, unless this one leaves."""
        is_leaving = INTERRUPTED.is_set() or (config.site.folder / LEAVE).exists()
        return "the run of this cut has ended" if config.mesh.hands_over and not is_leaving else ""

    def trustees(
        self, start: RunConfig, notify: Callable[[str], None], *, is_chosen: bool
    ) -> AbstractContextManager[object]:
        """Each machine answers for its own person."""
        site = start.site
        key = owner_key(start.checkpoint) if site.manages else member_key(site.names[0])
        return member_trustee(start, key, notify)


def club_features(context: DriverContext) -> Iterator[Feature]:
    """Make the features of a member's driver."""
    if context.config.telemetry.eval_tasks and context.config.site.trains:
        try:
            evaluations = ClubEvaluations(context)
        except ConfigError as error:  # each member evaluates for itself, so the others must not lose its stage for that
            context.notify(f"This machine does not evaluate: {error}")
        else:
            yield evaluations
    yield ClubRecords(context)
    if context.config.mesh.nodes:
        yield NodeWatch(context)


class NodeWatch(Feature):
    """Requeues a lab's job if one of its nodes dies. The others would wait for that stage until Slurm notices."""

    _has_requeued = False

    def status(self, status: MeshStatus) -> None:
        """Slurm then signals the job, whose other stages save as after a notice."""
        lost = sorted(set(self.context.config.mesh.nodes) - living_hosts().keys())
        if not lost or self._has_requeued or INTERRUPTED.is_set():
            return
        self._has_requeued = True
        self.context.notify(f"This lab has lost {all_names(lost)}, so its job requeues itself.")
        try:
            if is_running():
                requeue()
        except SlurmError as error:
            raise RunFailedError(f"The job is not requeued. {error}") from None


class ClubEvaluations(Evaluations):
    """Evaluates on a member's machine, but waits until the trustees have allowed it scores."""

    _wanted: WantedScores | None = None
    """The budget that the trustees have yet to agree on."""
    _told = ""

    def __init__(self, context: DriverContext) -> None:
        config = context.config
        club = ClubFolder.at(config.site.folder)
        self._training = config.checkpoint.first_timeline if club is None else training_timeline(club.notice)
        self._head_holders = 1 if club is None else head_holders(club.notice, approved_plan(club))
        super().__init__(context, lambda: str(standing_grant(config.site.folder, self._training)))

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """A head that is public needs no budget."""
        super().begin(config, genesis)
        if self._job.grant:
            self._wanted = WantedScores.of(config, self._training, self._head_holders)

    def status(self, status: MeshStatus) -> None:
        """An evaluation that has become due meanwhile starts at once."""
        config = self.context.config
        folder = config.site.folder
        if self._wanted is None or self._wanted.is_granted(folder, config.checkpoint.first_timeline):
            self._wanted = None
            super().status(status)
        elif status.has_begun:
            with contextlib.suppress(OSError):  # the next status tries again
                self._wanted.write(folder)
            self._tell("Evaluations begin once the trustees have allowed them, with `tessera trustee approve`.")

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
