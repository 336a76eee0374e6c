"""The process that a user starts: launches the participants, monitors them, and writes the report.

The participants train by themselves. The driver observes them and replaces lost ones. It ends what it started, however
it ends itself.

`starting.py` makes the driver. This file reads in the order of a run: connect to Ray, launch, watch and end.

A *launch* is one start of all of this site's participants. `start` is the config with the exact checkpoint that a
launch begins with. The *note* is the file by which other commands find the run.

A launch is repeated by three nested loops, each for another cause:

    _train_on_any_nodes   a supervised run cannot go on with its nodes: restart from the newest checkpoint
      _train              the checkpoint to resume from is damaged: take the one before it
        _train_once       no loop: launch or take over the participants, and monitor them
          _launch         a process dies while it starts, or the activations fit only if they are recomputed

A run is *supervised* if its driver replaces lost participants (`elastic/supervisor.py`). The site's role decides how
the driver ends:

- Usually the site `starts_all` participants, and the run ends with its driver.
- One of several invited sites `is_awaited`: after a signal it goes away, and the other sites wait for its return.
- A site that has joined with a ticket, or belongs to a club, `returns`: the same command brings it back into the same
  run, and continues its report. It does not choose the checkpoint.
- A site that `manages` may stop the run for all. One that has joined with a ticket can only leave.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import ray
from rich.console import Console

from actors.faults.log import FaultLog
from actors.interface.errors import (
    CannotStartError,
    DiedAtStartError,
    innermost_cause,
    is_explained,
    reason,
)
from actors.interface.site import OnSignal
from actors.interface.status import MeshStatus
from actors.interface.tracebacks import worker_raised
from actors.limits.allowance import LEAVE, LEFT_FOR_LIMIT
from actors.participant.storage.state_dir import delete_owner, owner_folder_at
from actors.run_events.base import RunEvent
from actors.run_events.driver import LaunchedRecomputing, LaunchRepeated, StartedByJob
from actors.run_events.resuming import CheckpointSkipped
from actors.steps.consensus.commit_record import CommitRecord
from checkpoint.catalog import is_far_above
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import SLURM, ConfigError, RunConfig
from orchestrator.run.attach import LivingSite
from orchestrator.run.checkpoints.final_checkpoint import has_store, is_saved, show_checkpoint
from orchestrator.run.checkpoints.old_snapshots import delete_snapshots
from orchestrator.run.checkpoints.resume import resumed_loss
from orchestrator.run.cluster.address import ClusterUnreachableError
from orchestrator.run.cluster.connection import connect_driver, disconnect, is_cluster_gone
from orchestrator.run.cluster.memory_check import RecomputingNeededError, recomputing
from orchestrator.run.cluster.shard_resources import share_cluster
from orchestrator.run.elastic.restart import Restarts, resolved_again
from orchestrator.run.elastic.supervisor import Supervisor, is_supervised
from orchestrator.run.ending.errors import (
    EXIT_CODES,
    AlreadyFinishedError,
    LaunchFailedError,
    RestartNeededError,
    RunFailedError,
    StoppedByCommandError,
    StopRequestedError,
)
from orchestrator.run.ending.interrupts import (
    INTERRUPTED,
    ignored_interrupts,
    install_sigterm_handler,
    sigterm_raises,
)
from orchestrator.run.ending.stopping import last_checkpoint_limit_s
from orchestrator.run.features.choice import features_of
from orchestrator.run.features.extension import kind_of_site
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.local.active_runs import ActiveRun
from orchestrator.run.local.batch_job import BATCH_SETTING
from orchestrator.run.local.local_cluster import LocalCluster, wait_while_kept
from orchestrator.run.local.ray_job import submission_id
from orchestrator.run.local.run_claim import claim_name
from orchestrator.run.mirror.collecting import collect_checkpoints
from orchestrator.run.monitoring.monitor import SERVING_POLL_INTERVAL_S, RunMonitor
from orchestrator.run.monitoring.scenario import DriverFaults, ScheduledChurn
from orchestrator.run.participants.launcher import (
    LaunchedParticipant,
    RunIdTakenError,
    check_unused,
    end_participants,
    fault_folder,
    launch,
    own_devices,
)
from orchestrator.run.participants.other_sites import first_participants, ticket_renewal
from orchestrator.run.participants.report import (
    LIBRARY_LOG,
    ReportOpener,
    continues_report,
    open_telemetry,
    record_samples,
    report_folder,
    show_report,
    show_scores,
)
from orchestrator.run.participants.specs import churn_schedule, fault_schedule, initial_participants, participants_here
from orchestrator.run.site_ending import SiteEnding, hand_over_lines, stop_reason
from orchestrator.run.trying_out import show_model_in_use
from orchestrator.telemetry.driver_outputs import add_driver_outputs
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.telemetry.report.history import carry_history
from sharding.extensions import Hook

MAX_LAUNCHES = 3
"""If a participant's process dies in so many launches, that is no accident, and the run fails."""
EXPLAINED_ERRORS = (RunFailedError, ConfigError, CannotStartError)
EXPECTED_ERRORS = (*EXPLAINED_ERRORS, ray.exceptions.RayError, OSError)
"""These fail the run, and are no bug of the driver."""

_JOB_CLUSTER: Hook[Callable[..., LocalCluster]] = Hook("orchestrator", "job_cluster", "SlurmCluster")


class Driver:
    """Launches this site's participants on Ray, watches them until the run ends here, and writes the report.

    `starting.run` makes one for each run, after it has claimed the run's id, report folder and store, and calls
    `Driver.run` once. The driver takes no part in a step, so the participants go on if it is killed. If it ends in any
    other way, it ends the participants and the local cluster that it has started, unless the user has chosen to detach
    or `ray job stop` leaves too little time for the last checkpoint.

    A failure of the run, of Ray or of the disk becomes exit code 1 and a sentence in the report. `Driver.run` raises
    RunIdTakenError and ClusterUnreachableError, which leave no report, and passes on the exception of a bug.

    A driver with a `living` site *attaches*: it takes over the participants of a dead driver, and launches none unless
    the run restarts. `settings` are the `command_settings` by which a later command shows that it may attach.
    Everything beside launching and watching is a `Feature`, and what differs between sites is in their `SiteKind`.
    """

    def __init__(
        self,
        config: RunConfig,
        folder: Path,
        command_line: str,
        console: Console,
        settings: Mapping[str, str] | None = None,
        living: LivingSite | None = None,
    ) -> None:
        self._config = config
        self._site = config.site
        self._kind = kind_of_site(config)
        self._folder = folder
        self._command_line = command_line
        self._console = console
        self._settings = dict(settings or {})
        self._living = living
        self._say = console.print
        self._started: list[LaunchedParticipant] = []
        self._features: list[Feature] = []
        self._cluster: LocalCluster | None = None
        """The Ray cluster, if this driver has started it."""
        self._supervisor: Supervisor | None = None
        self._note: Path | None = None
        self._has_report = False
        self._has_stopped_run = False
        """Whether a user or a program has asked this driver to end the run for all."""
        self._has_taken_over = living is None
        """False while an attaching driver does not monitor the participants yet. If it fails then, they go on."""
        self.is_outlived = living is not None
        """Whether the run goes on without this driver: its participants have left, or it has not taken them over."""
        names = first_participants(config)
        add_outputs = functools.partial(add_driver_outputs, display=self._kind.display(config, console))
        self.telemetry = open_telemetry(
            config, folder, command_line, console, participants=names, record=False, add_outputs=add_outputs
        )

    def run(self, start: RunConfig, news: Sequence[RunEvent], terminal: int | None) -> int:
        """Train and return the exit code.

        Args:
            start: the config with the exact checkpoint to begin with.
            news: events to report once the report is open, about the data and the choice of that checkpoint.
            terminal: None to connect to a Ray cluster; else start one, with this file descriptor for its last messages.
        """
        outcome = "failed"
        failure = ""
        resumes = self._living is not None or continues_report(start)
        try:
            with sigterm_raises(), contextlib.ExitStack() as opened:
                context = dataclasses.replace(self._context(start), has_own_cluster=terminal is not None)
                for feature in features_of(context):
                    self._features.append(feature)
                    opened.enter_context(feature.opened())
                self._set_up(start, terminal, resumes)
                start = self._prepare(start, news, is_local=self._cluster is not None)
                outcome = self._train_on_any_nodes(start, opened)
                failure = self._why_stopped() if outcome == "stopped" else ""
        except KeyboardInterrupt as interrupt:
            outcome = "stopped"
            failure = _note_interrupt(interrupt)
            self.is_outlived |= self._site.is_awaited and not self._has_stopped_run
        except RunIdTakenError, ClusterUnreachableError:  # nothing of this run exists, so it has no report
            self.telemetry.detach()
            raise
        except Exception as error:
            failure = _explanation(error)
            if isinstance(error, ray.exceptions.RayTaskError) and (traced := worker_raised("a participant", error)):
                self.telemetry.report(traced)
            if not isinstance(error, EXPECTED_ERRORS):  # a bug, which the report names, too
                raise
        finally:
            with ignored_interrupts():
                self._release(outcome, failure)
                self._close_report(start, resumes, outcome, failure)
        return self._show_end(outcome, failure)

    # Before the launch

    def _context(self, config: RunConfig) -> DriverContext:
        is_named = self._config.checkpoint.resumed is not None
        has_attached = self._living is not None
        return DriverContext(config, self._folder, self.telemetry, self._say, self._started, is_named, has_attached)

    def _set_up(self, start: RunConfig, terminal: int | None, resumes: bool) -> None:
        """Connect to Ray, unless that was done to find a living site. Then open the report, and leave the note."""
        config = self._config
        if self._living is None:
            self.telemetry.phase("connecting to Ray" if terminal is None else self._kind.first_phase)
            self._cluster = None if terminal is None else _start_cluster(config, terminal)
            connect_driver(config, self._cluster)
            install_sigterm_handler()
            check_unused(config)
        self._open_report(start, resumes)
        self._note = _write_note(config, self._cluster, self._settings)
        for feature in self._features:
            feature.connected()

    def _open_report(self, start: RunConfig, resumes: bool) -> None:
        """Open the report files, once. A start with new journals first keeps the steps of the old ones."""
        if not (resumes or self._has_report or self.telemetry.has_ended):
            with contextlib.suppress(OSError):  # the report says what is wrong with its folder
                carry_history(self._folder, start.checkpoint.first_commit)
        self._has_report = True
        self.telemetry.record(self._folder, resume=resumes)

    def _prepare(self, start: RunConfig, news: Sequence[RunEvent], *, is_local: bool) -> RunConfig:
        """Report what is known before the launch, and return the config with this site's part of the cluster."""
        report = self.telemetry.report
        if job := submission_id():
            report(StartedByJob(job, ray.get_runtime_context().get_job_id()))
        if self._living is None:
            here = participants_here(self._config)
            start = share_cluster(start, here, report, own=is_local, devices=own_devices(self._config))
        for event in news:
            report(event)
        for feature in self._features:
            feature.prepared(start)
        return start

    # The run, from the outermost loop to the launch

    def _train_on_any_nodes(self, start: RunConfig, claims: contextlib.ExitStack) -> str:
        """Call `_train`, and restart the run from a checkpoint whenever its supervisor finds that it cannot go on."""
        asked = self._config.checkpoint
        if not is_supervised(start, has_own_cluster=self._cluster is not None):
            return self._train(start, asked)
        self._supervisor = supervisor = Supervisor(start, self.telemetry, self._started)
        restarts = Restarts(asked, self.telemetry, supervisor.show_phase, claims)
        if self._living is None and (smaller := supervisor.smaller_first_launch(start)) is not None:
            start = smaller
            self.telemetry.restarted(as_dict(start))
        while True:
            try:
                return self._train(start, restarts.asked)
            except RestartNeededError as error:
                cause = error
            supervisor.launch_ended(start, has_begun=not isinstance(cause, LaunchFailedError))
            collect_checkpoints(start, self._say, functools.partial(end_participants, self._started))
            self._started.clear()
            supervisor.check_not_stopped()
            try:
                start = supervisor.wait_for_room(restarts.next(start, cause))
            except AlreadyFinishedError:  # the last checkpoint was complete
                return "finished"
            self.telemetry.restarted(as_dict(start))

    def _train(self, start: RunConfig, asked: CheckpointConfig) -> str:
        """Launch and monitor the participants; return `finished` or `stopped`. Raises RunFailedError.

        If the checkpoint to resume from turns out to be damaged, start again from the one before it.
        """
        is_chosen = asked.resumed is not None  # a user who names a checkpoint gets it, whatever its loss
        skip: frozenset[CheckpointId] = frozenset()
        unusable: RunFailedError | None = None
        while True:
            try:
                with self._kind.trustees(start, self._say, is_chosen=is_chosen):
                    return self._train_once(start, _loss_check(start, None if is_chosen else resumed_loss(start)))
            except RunFailedError as error:
                if error.damaged_checkpoint is None:
                    raise
                damaged = CheckpointId(*error.damaged_checkpoint)
                if self._site.returns:  # its command chooses another one when it starts again
                    self.telemetry.report(CheckpointSkipped(damaged.folder, str(error)))
                if is_chosen or not self._site.chooses_start:
                    raise
                self.telemetry.report(CheckpointSkipped(damaged.folder, f"{error}. Trying the checkpoint before it."))
                skip = skip | {damaged}
                unusable = error
            end_participants(self._started)
            self._started.clear()
            try:
                start = resolved_again(start, asked, self.telemetry.report, skip)
            except ConfigError as error:
                raise unusable or error from None  # there is no checkpoint before it

    def _train_once(self, config: RunConfig, check_commit: Callable[[CommitRecord], None]) -> str:
        """Launch the participants or take them over, and watch them until the end. Return `finished` or `stopped`."""
        has_attached = self._living is not None and config is self._living.config
        if not has_attached:
            for feature in self._features:
                config = feature.before_launch(config)
        report = ReportOpener(config, self._command_line, str(self._folder))
        genesis = self._participants(config, report)
        if genesis is not None:
            self.telemetry.begin(genesis)
        for feature in self._features:
            feature.begin(config, genesis)
        if self._supervisor is not None:
            self._supervisor.begin(config, report, has_attached=has_attached)
        # A supervisor starts the spares itself.
        churn = ScheduledChurn(config, report, self._started, [] if self._supervisor else churn_schedule(config))
        log = FaultLog(fault_folder(report.folder))
        faults = DriverFaults(fault_schedule(config), initial_participants(config), log)
        monitor = self._monitor(config, faults, churn, check_commit)
        try:
            self.is_outlived = False  # from here on, the run is this driver's to stop
            self._has_taken_over = True
            outcome = monitor.wait_for_end() if self._site.trains else monitor.wait_for_end(SERVING_POLL_INTERVAL_S)
        except KeyboardInterrupt as interrupt:
            if self._end_early(config, monitor, interrupt) is OnSignal.STOP_RUN:
                raise
            return "stopped"
        for feature in self._features:
            if outcome == "stopped":
                outcome = feature.outcome_of_stop() or outcome
        self.is_outlived = outcome == "stopped" and not self._site.returns and monitor.all_have_left
        if self.is_outlived:  # this site's participants have all left, and members elsewhere continue the run
            for line in hand_over_lines(config):
                self._say(line)
        if outcome == "finished":
            faults.check_complete()
            churn.check_complete()
            for feature in self._features:
                feature.finish()
        return outcome

    def _participants(self, config: RunConfig, report: ReportOpener) -> Genesis | None:
        """Launch this site's participants, or take over the living ones. Return how the run has begun."""
        living = self._living
        if living is None or config is not living.config:  # another config means a restart
            return self._launch(config, report)
        self._started.extend(living.participants)
        return living.genesis

    def _launch(self, config: RunConfig, report: ReportOpener) -> Genesis | None:
        """Launch this site's participants, and all of them again if one dies meanwhile. Raises CannotStartError."""
        launches = 0
        while True:
            launches += 1
            try:
                if self._supervisor is not None:
                    return self._supervisor.launch(config, report)
                return launch(config, report, self.telemetry.phase, self._started, self.telemetry.report)
            except RecomputingNeededError:
                if config.local.recomputes:  # an override forbids it
                    raise
                config = dataclasses.replace(config, local=recomputing(config.local))
                self.telemetry.report(LaunchedRecomputing())
                end_participants(self._started)
                self._started.clear()
                launches -= 1  # no process has died
                continue
            except DiedAtStartError as error:
                why = str(error).rstrip(".")
            if launches == MAX_LAUNCHES:
                raise CannotStartError(
                    f"{why}. Each of {launches} starts has lost a process. Check that its machine has enough memory."
                )
            self.telemetry.report(LaunchRepeated(why))
            end_participants(self._started)
            self._started.clear()

    def _monitor(
        self,
        config: RunConfig,
        faults: DriverFaults,
        churn: ScheduledChurn,
        check_commit: Callable[[CommitRecord], None],
    ) -> RunMonitor:
        """Return the monitor of the participants, which also passes commits and statuses to the features."""
        record_samples(config, self._folder, self.telemetry)

        def on_commit(record: CommitRecord) -> None:
            check_commit(record)
            for feature in self._features:
                feature.commit(record)

        def on_status(status: MeshStatus) -> None:
            for feature in self._features:
                feature.status(status)

        site = self._site
        has_attached = self._living is not None
        return RunMonitor(
            self._started,
            first_commit=config.checkpoint.first_commit,
            telemetry=self.telemetry,
            faults=faults,
            churn=churn,
            check_commit=on_commit,
            renew=ticket_renewal(config),
            is_told_to_leave=(site.folder / LEAVE).exists if site.returns else lambda: False,
            save_grace_s=last_checkpoint_limit_s(config),
            on_status=on_status,
            after=self.telemetry.newest if site.returns or has_attached else None,
            is_patient=self._kind.is_patient,
            rests=self._kind.rests,
            supervise=None if self._supervisor is None else self._supervisor.poll,
        )

    # The end

    def _end_early(self, config: RunConfig, monitor: RunMonitor, interrupt: KeyboardInterrupt) -> OnSignal:
        """Act on a signal, or on a program's request to stop. Return how the site has ended."""
        is_request = isinstance(interrupt, StopRequestedError)
        if not is_request:
            INTERRUPTED.set()
        ending = SiteEnding(self._context(config), monitor, self._features, self._console, interrupt)
        choice = ending.choose()
        if choice is OnSignal.GO_AWAY:
            self.is_outlived = self._site.is_awaited
            ending.go_away()
            return choice
        # A contributor to an open run that has been resumed has nobody left who could let it leave.
        if is_request and not self._kind.leaves_on_request:
            return OnSignal.LEAVE
        if choice is OnSignal.LEAVE:
            self.is_outlived = self._site.manages
            ending.leave()
            return choice
        # `detach` exits the process.
        if choice is OnSignal.DETACH:
            ending.detach()
        self._has_stopped_run = True
        ending.stop_run()
        return OnSignal.STOP_RUN

    def _why_stopped(self) -> str:
        """Return the report's reason for a stop. A site that only leaves has not stopped the run for the others."""
        if why := self._kind.why_another_run_follows(self._config):
            return why
        if self._site.returns:
            is_asked = INTERRUPTED.is_set() or self.telemetry.stop_requested
            if is_asked or any((self._site.folder / name).exists() for name in (LEAVE, LEFT_FOR_LIMIT)):
                return "only on this machine"
            return self._kind.stopped_by_others
        if self._site.is_awaited and self.is_outlived and INTERRUPTED.is_set():
            return "only at this site. The same command brings it back, and `tessera stop` ends the run for all"
        return "its participants have left, and others continue the run" if self.is_outlived else "stopped by a user"

    def _release(self, outcome: str, failure: str) -> None:
        """End the features, the participants and the local cluster, as far as they have begun."""
        if self._supervisor is not None and not is_cluster_gone():
            self._supervisor.close()
        for feature in self._features:
            feature.close()
        if self._has_taken_over:
            self._end_site(outcome, failure)
        else:  # the living site goes on as before, and writes the report
            self.telemetry.withdraw()
        disconnect()
        if self._cluster is None:
            return
        if outcome == "failed":
            with contextlib.suppress(OSError):
                self._cluster.save_errors(self._folder / LIBRARY_LOG)
        self._cluster.close()

    def _end_site(self, outcome: str, failure: str) -> None:
        """End the participants, and delete the files of the run that this machine no longer needs."""
        has_ray = not is_cluster_gone()
        if has_ray:
            self._end_for_guests(outcome, failure)
            have_all_ended = end_participants(self._started, quick=outcome == "stopped")
            if self._supervisor is not None and have_all_ended and not self.is_outlived:
                self._supervisor.clear_head()
            for feature in self._features:
                feature.released()
        if self._note is not None:  # the run id was free on this cluster, so its files are those of this run
            _delete_files(self._config, self._note)
        if has_ray and self._cluster is not None and outcome == "stopped":  # `tessera stop` may still be asking
            wait_while_kept()

    def _end_for_guests(self, outcome: str, failure: str) -> None:
        """Tell members at other sites that the run has ended: they would wait for these participants for ever."""
        failed = outcome == "failed"
        ends_run = self._has_stopped_run or self._site.ends_run(failed=failed)
        if outcome == "finished" or self.is_outlived or not ends_run or not self._started:
            return
        if ray.is_initialized():
            why = stop_reason(self._context(self._config))
            if failed:
                why = f"the run has failed where it was started: {failure}"
            calls = [participant.actor.stop.remote(why, save=False, failed=failed) for participant in self._started]
            ray.wait(calls, num_returns=len(calls), timeout=0.5)

    def _close_report(self, start: RunConfig, resumes: bool, outcome: str, failure: str) -> None:
        self._open_report(start, resumes)  # the run may have failed before that
        self.telemetry.run_continues = self.is_outlived
        for feature in self._features:
            feature.ended()
        self.telemetry.finish(outcome, failure)

    def _show_end(self, outcome: str, failure: str) -> int:
        """Print how the run ended, and where its report and its checkpoint are; return the exit code."""
        config = self._config
        telemetry = self.telemetry
        console = self._console
        finished = outcome == "finished"
        if not telemetry.outcome_shown:
            line = f"{outcome}: {failure}" if failure else outcome
            self._say(failure if failure.startswith(outcome) else line)
        if outcome == "failed" and (log := self._folder / LIBRARY_LOG).exists() and log.stat().st_size:
            self._say(f"Log of Ray and the participants: {log}")
        if not self._kind.shows_results:
            return EXIT_CODES[outcome]
        is_complete = show_report(telemetry, self._folder, console, has_curves=self._site.trains)
        events = telemetry.events()
        last = telemetry.last_commit
        goes_on = self.is_outlived
        if not self._site.trains or (outcome == "stopped" and self._kind.why_another_run_follows(config)):
            return EXIT_CODES[outcome]
        if finished and self._kind.shows_scores:
            show_scores(config, self._folder, console)
        is_kept = show_checkpoint(
            config, events, finished=finished, console=console, last_commit=last, continues=goes_on
        )
        if finished and is_kept and is_saved(config, events):
            delete_snapshots(participant.spec for participant in self._started)
        if finished and is_kept and has_store(config) and self._site.chooses_start and not console.quiet:
            show_model_in_use(config, console)
        return EXIT_CODES["failed" if finished and not (is_complete and is_kept) else outcome]


def _start_cluster(config: RunConfig, terminal: int) -> LocalCluster:
    """Start a cluster on this machine, or on the nodes of its Slurm job. Raises RunFailedError.

    Ray gives its processes 30 s to start, which a busy machine may exceed, so it gets a second attempt.
    """
    is_job = config.ray.address == SLURM or bool(config.mesh.nodes)
    kind: Callable[..., LocalCluster] = LocalCluster
    if is_job:
        kind = functools.partial(_JOB_CLUSTER.require(BATCH_SETTING), in_step=bool(config.mesh.nodes))
    with contextlib.suppress(RuntimeError):
        return kind(config.ray.dashboard, config.ray.object_store_mb, terminal, config.site.trains)
    try:
        return kind(config.ray.dashboard, config.ray.object_store_mb, terminal)
    except RuntimeError as error:
        what = "the job's Ray cluster" if is_job else "a local Ray cluster"
        raise RunFailedError(f"Cannot start {what}: {error}") from None


def _write_note(config: RunConfig, cluster: LocalCluster | None, settings: dict[str, str]) -> Path:
    """Leave the note from which `tessera status`, and a driver that replaces this one, find the run's Ray cluster."""
    address = cluster.address if cluster else ray.get_runtime_context().gcs_address
    token = cluster.token if cluster else os.environ.get("RAY_AUTH_TOKEN", "")
    owner = str(owner_folder_at(config.site, config.run_id))
    report = str(report_folder(config).absolute())
    note = ActiveRun(config.run_id, address, token, os.getpid(), not config.site.manages, owner, report, settings)
    return note.write(claim_name(config))


def _loss_check(config: RunConfig, expected: float | None) -> Callable[[CommitRecord], None]:
    """Return a function that fails the run if its first loss shows that the resumed parameters have diverged."""
    resumed = config.checkpoint.resumed
    fine_tuning = bool(config.model.pretrained_hash)

    def check(record: CommitRecord) -> None:
        if expected is None or resumed is None or record.step != resumed.commit or record.loss is None:
            return
        # With `consensus.liars`, a member may report a false loss, which must not fail the run.
        if is_far_above(record.loss, expected, fine_tuning=fine_tuning) and not config.consensus.liars:
            raise RunFailedError(
                f"the parameters of the checkpoint of commit {resumed.commit} have diverged: their loss is "
                f"{record.loss:.3g}, but was {expected:.3g} one step before",
                (resumed.timeline, resumed.commit),
            )

    return check


def _note_interrupt(interrupt: KeyboardInterrupt) -> str:
    """Remember a signal for the command, and return why the run has stopped."""
    if isinstance(interrupt, StoppedByCommandError):
        return "stopped by a user"
    if isinstance(interrupt, StopRequestedError):
        return "stopped by the program that has started it"
    INTERRUPTED.set()
    return "the driver was interrupted"


def _explanation(error: Exception) -> str:
    """Return the report's sentence for an error that has failed the run."""
    if isinstance(error, EXPLAINED_ERRORS):
        return str(innermost_cause(error))  # what Ray passes on has the same class, and a traceback as text
    if isinstance(error, ray.exceptions.RayTaskError):
        return reason(error) if is_explained(error) else f"A participant failed: {reason(error)}"
    if isinstance(error, ray.exceptions.RayError):
        return f"Ray failed: {reason(error)}"
    if isinstance(error, OSError):  # the disk is full, or a folder cannot be written
        return str(error)
    return reason(error)


def _delete_files(config: RunConfig, note: Path) -> None:
    """Delete the note, and the owner's key if this run has created it: that of an invitation is the user's."""
    with contextlib.suppress(OSError):
        note.unlink(missing_ok=True)  # `tessera status` deletes it if the Ray cluster has ended
        if config.site.starts_all:
            delete_owner(config.run_id)
