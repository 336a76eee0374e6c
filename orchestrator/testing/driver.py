"""Drives a run in virtual time, as `orchestrator/run/driver.py` drives one on Ray.

`tessera.testing` calls `run`. `VirtualDriver` starts the participants in a simulated *world* (`world.py`) inside this
process, with the real engine. `WorldMonitor` then advances the clock in small steps, injects the scheduled faults, and
forwards the participants' reports to the telemetry until the run ends.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial

from rich.console import Console

from actors.interface.errors import reason
from actors.interface.status import RunPhase
from actors.membership.view import Member
from actors.run_events.base import RunEvent
from actors.run_events.driver import ParticipantAnswers, ParticipantLost
from actors.run_events.faults import FaultInjected
from actors.run_events.resuming import CheckpointSkipped
from actors.shards.part_errors import exception_words
from actors.steps.shared import effects
from actors.steps.shared.shard_jobs import Purpose
from actors.transport.security.identity import Owner
from checkpoint.format.names import CheckpointId
from orchestrator.artifacts.seals.sealed_run import announce, own_trustees
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.final_checkpoint import show_checkpoint
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.checkpoints.store_claim import claimed_store
from orchestrator.run.ending.errors import EXIT_CODES, RunFailedError
from orchestrator.run.monitoring.commit_order import CommitOrder
from orchestrator.run.participants.founding import founding_signature, genesis_of
from orchestrator.run.participants.other_sites import first_participants
from orchestrator.run.participants.report import (
    Watch,
    check_report_folder,
    open_telemetry,
    record_samples,
    report_folder,
    show_report,
)
from orchestrator.run.participants.site_shares import held_before
from orchestrator.run.participants.specs import fault_schedule, initial_specs
from orchestrator.run.preparation.pretrained_start import fetch_weights
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.telemetry.incidents.waiting import waiting_for
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.testing.churn import WorldChurn
from orchestrator.testing.feed import LIVE_FEED, Feed
from orchestrator.testing.home import DOWN, EPOCH, Home
from orchestrator.testing.injection import RuntimeSchedule
from orchestrator.testing.links import COMPUTE_S, LAN, SharedSite, connect, patience_s, share, shared_sites
from orchestrator.testing.real_engine import real_engine
from orchestrator.testing.refusals import check_faults, check_settings, on_one_rank, unplayed_ranks
from orchestrator.testing.seeded_crypto import SeededCrypto
from orchestrator.testing.world import VirtualWorld

POLL_S = 0.25
STATUS_S = 1.0
"""The time between two polls of the mesh's status, and of the requests to trustees."""
END_GRACE_S = 10.0
"""Once one participant has finished, the others have this long to say so."""
SAVE_GRACE_S = 300.0
"""The grace period when the run is stopped. It is longer, since others may still write a last checkpoint."""
ENDED = (RunPhase.FINISHED, RunPhase.STOPPED)


def run(config: RunConfig, command_line: str, console: Console, watch: Watch, seed: int, sites: object = ()) -> int:
    """Train in virtual time, write the report, and return the exit code. `sites` is what `shared_sites` takes.

    Raises ValueError before `watch` is called, for a config that cannot be used. After that it raises what an engine,
    and so a user's part, has raised.
    """
    check_settings(config)
    say = console.print
    news: list[RunEvent] = [*unplayed_ranks(config)]
    config = with_store(resolve_config(on_one_rank(config), console, news.append), say, begins_anew=True)
    check_faults(config)
    shared = shared_sites(sites, initial_specs(config)) if sites != () else []
    start = resolve_checkpoint(config, news.append, say=say)
    config = replace(config, codec=start.codec)  # with the steps that calibrate, for the run's length
    if config.model.lora_rank or start.checkpoint.resumed is None:
        fetch_weights(config, console)
    folder = report_folder(config)
    with claimed_store(start, say):
        check_report_folder(folder)
        driver = VirtualDriver(config, command_line, console, seed, shared)
        telemetry = driver.telemetry
        watch(config, folder, telemetry)
        for event in news:
            telemetry.report(event)
        outcome = driver.run(start)
    is_finished = outcome == "finished"
    is_complete = show_report(telemetry, folder, console)
    last = telemetry.last_commit
    is_kept = show_checkpoint(
        config, telemetry.events(), finished=is_finished, console=console, last_commit=last, begins_anew=True
    )
    return EXIT_CODES["failed" if is_finished and not (is_complete and is_kept) else outcome]


class VirtualDriver:
    """Launches a run in a world, and owns its telemetry, which uses the world's clock."""

    def __init__(
        self, config: RunConfig, command_line: str, console: Console, seed: int, sites: Sequence[SharedSite] = ()
    ) -> None:
        self._sites = sites
        self._asked = config.checkpoint
        self._seed = seed
        self._world: VirtualWorld | None = None
        folder = report_folder(config)
        names = first_participants(config)
        self.telemetry = open_telemetry(config, folder, command_line, console, participants=names, clock=self._clock)

    def _clock(self) -> float:
        return EPOCH + (0.0 if self._world is None else self._world.now)

    def run(self, start: RunConfig) -> str:
        """Train from the exact checkpoint of `start`, close the report, and return the outcome.

        If the exception of a part has ended the run, it is raised again.
        """
        outcome = "failed"
        failure = ""
        try:
            outcome = self._train(start)
            failure = "stopped by the program that has started it" if outcome == "stopped" else ""
        except RunFailedError as error:
            failure = str(error)
        except BaseException as error:
            failure = reason(error)
            raise
        finally:
            self.telemetry.finish(outcome, failure)
        # If a user's custom part has caused the failure, raise its own exception, so that the test sees the traceback.
        for raised in reversed(self._world.part_errors if self._world else ()):
            if exception_words(raised) in failure:
                raise raised
        return outcome

    def _train(self, start: RunConfig) -> str:
        """Train the run.

        If the checkpoint to resume from turns out to be damaged, start again from the one before it.
        """
        is_chosen = self._asked.resumed is not None
        skip: frozenset[CheckpointId] = frozenset()
        while True:
            try:
                return self._train_once(start, is_chosen=is_chosen)
            except RunFailedError as error:
                if error.damaged_checkpoint is None or is_chosen:
                    raise
                damaged = CheckpointId(*error.damaged_checkpoint)
                self.telemetry.report(CheckpointSkipped(damaged.folder, f"{error}. Trying the checkpoint before it."))
                skip |= {damaged}
                try:
                    start = resolve_checkpoint(replace(start, checkpoint=self._asked), self.telemetry.report, skip)
                except ConfigError:  # there is no checkpoint before it
                    raise error from None

    def _train_once(self, config: RunConfig, *, is_chosen: bool) -> str:
        before = held_before(config, self.telemetry.report)
        specs = [replace(spec, held_before=before) for spec in initial_specs(config)]
        # A resumed run has other keys than the one before it, whose signatures are in the same store.
        seed = self._seed + (config.checkpoint.first_timeline << 64)
        with VirtualWorld(seed, LAN, COMPUTE_S, real_engine, SeededCrypto) as world:
            self._world = world
            world.found(specs)
            share(world, self._sites)
            connect(world)
            owner = Owner.create(world.folder / ".owner")
            members = [Member(home.peer, home.name, home.spec.stage.index, "") for home in world.homes.values()]
            genesis = genesis_of(config, members, owner.ca_pem, founding_signature(config.run_id, owner, members))
            assert genesis is not None
            announce(config, genesis)
            record_samples(config, report_folder(config), self.telemetry)
            self.telemetry.begin(genesis)
            return WorldMonitor(world, config, self.telemetry, is_chosen=is_chosen, sites=self._sites).wait_for_end()


@dataclass
class _Polled:
    """What the monitor knows of one participant."""

    phase: RunPhase = RunPhase.STARTING
    is_lost: bool = False
    last_event: int = 0
    last_slot: int = 0


class WorldMonitor:
    """Lets the time of a world pass, plays its faults, and forwards what its participants report to the telemetry.

    `wait_for_end` repeats `_advance` until the participants have finished or stopped. The run fails if a participant
    fails, if nothing is committed for too long, or if it finishes before all scheduled faults have happened.

    Two parts are idle in an ordinary run. With sealed checkpoints, `_trustees` answer the requests for keys. With a
    live source, which makes its rows from the model in training, `_feed` supplies those rows, and may end the run.
    `is_chosen` says whether the user has named the commit to resume from.
    """

    def __init__(
        self,
        world: VirtualWorld,
        config: RunConfig,
        telemetry: Telemetry,
        *,
        is_chosen: bool,
        sites: Sequence[SharedSite] = (),
    ) -> None:
        self._world = world
        self._sites = sites
        self._telemetry = telemetry
        self._trustees = own_trustees(config, is_chosen=is_chosen)
        self._order = CommitOrder(config.checkpoint.first_commit)
        self._polled: dict[str, _Polled] = {}
        self._faults = RuntimeSchedule(world, fault_schedule(config), self._report_fault)
        self._churn = WorldChurn(world, config, telemetry.report)
        self._watch_faults = world.watch
        world.watch = self._watch
        self._step = 0
        """The newest step whose computation has begun. Commits cannot tell that within a round of local steps."""
        self._committed_at = 0.0
        self._status_at = 0.0
        self._ended_at: float | None = None
        self._stopping: set[object] = set()
        """The processes that were asked to stop."""
        self._feed = Feed()
        if config.data.is_live:
            live_feed = LIVE_FEED.require("A live source")
            self._feed = live_feed(config, world, telemetry.report, self._advance, self._is_over)

    def wait_for_end(self) -> str:
        """Return `finished` or `stopped`. Raises RunFailedError, and what an engine or a process has raised."""
        with closing(self._feed):
            while not self._has_ended():
                self._advance()
                if not self._telemetry.stop_requested:
                    self._feed.poll()
        self._forward_commits(skip_gaps=True)
        self._forward_status()
        has_finished = any(polled.phase is RunPhase.FINISHED for polled in self._polled.values())
        if not (self._feed.has_finished_run() or has_finished):
            return "stopped"
        missed = [*self._faults.missing(), *map(str, self._churn.waiting)]
        if missed and not self._telemetry.stop_requested:
            raise RunFailedError(f"The run ended before these faults had happened: {'; '.join(missed)}.")
        return "finished"

    def _advance(self) -> None:
        """Advance virtual time by `POLL_S`, poll all participants, and perform the stops and churn that are due."""
        world = self._world
        world.kernel.run(world.now + POLL_S)
        if world.errors:
            raise world.errors[0]
        for home in world.homes.values():
            self._poll(home)
        self._forward_commits()
        if world.now - self._status_at >= STATUS_S:
            self._forward_status()
            for trustee in self._trustees:
                trustee.answer_all()
        if self._telemetry.stop_requested:
            self._stop("stopped by the program that has started it")
        elif self._feed.stop_reason:
            self._stop(self._feed.stop_reason)
        elif self._ended_at is None:
            self._perform_churn()
        self._check_progress()

    def _is_over(self) -> bool:
        return self._telemetry.stop_requested or self._has_ended()

    def _watch(self, home: Home, effect: effects.Effect) -> None:
        if isinstance(effect, effects.Compute) and effect.job.purpose is Purpose.TRAIN and effect.job.step > self._step:
            self._step = effect.job.step
            self._world.kernel.after(0.0, self._perform_churn)  # a step may be shorter than the time between polls
        self._watch_faults(home, effect)

    def _perform_churn(self) -> None:
        self._churn.perform_due(self._step)

    def _report_fault(self, event: FaultInjected) -> None:
        self._telemetry.report(event, event.participant)

    def _poll(self, home: Home) -> None:
        """Collect a participant's new commits, decisions and events. Raises RunFailedError if the run has failed."""
        polled = self._polled.setdefault(home.peer, _Polled())
        telemetry = self._telemetry
        runtime = home.runtime
        if home.condition in DOWN and not polled.is_lost and polled.phase not in (*ENDED, RunPhase.LEFT):
            polled.is_lost = True
            telemetry.report(ParticipantLost(home.name, "its mesh process died", died=True), home.name)
        if not home.up or runtime is None:
            return
        if polled.is_lost:
            polled.is_lost = False
            telemetry.report(ParticipantAnswers(home.name), home.name)
        order = self._order
        home.inside(partial(runtime.fetch_details, order.era, order.step, among_others=True))
        answer = runtime.log.news(runtime.protocol, order.era, order.step, polled.last_event, polled.last_slot)
        polled.phase = RunPhase(answer.phase)
        order.add(answer.records)
        for proven in answer.decisions:
            polled.last_slot = max(polled.last_slot, proven.decision.slot)
            telemetry.decided(proven)
        for number, event in answer.events:
            polled.last_event = number
            telemetry.event(event)
        if answer.failure and polled.phase is RunPhase.FAILED:
            self._forward_commits(skip_gaps=True)
            raise RunFailedError(answer.failure, answer.damaged_checkpoint)

    def _forward_commits(self, *, skip_gaps: bool = False) -> None:
        for record in self._order.due(self._world.now, skip_gaps=skip_gaps):
            self._committed_at = self._world.now
            self._telemetry.commit(record)

    def _forward_status(self) -> None:
        self._status_at = self._world.now
        for home in self._world.up():
            if home.runtime is not None and home.runtime.phase() is not RunPhase.LEFT:
                self._telemetry.status(home.runtime.status())
                return

    def _stop(self, reason: str) -> None:
        """Ask each process once to stop with a last checkpoint, also one that restarts meanwhile."""
        for home in self._world.up():
            if home.runtime is not None and home.runtime not in self._stopping:
                self._stopping.add(home.runtime)
                home.inside(partial(home.runtime.stop, reason, save=True))

    def _has_ended(self) -> bool:
        """Whether one participant has ended, and the others have either followed or used up their grace period."""
        phases = {polled.phase for polled in self._polled.values() if not polled.is_lost}
        if phases.isdisjoint(ENDED):
            return False
        if self._ended_at is None:
            self._ended_at = self._world.now
        grace_s = END_GRACE_S if RunPhase.FINISHED in phases else SAVE_GRACE_S
        return phases <= {*ENDED, RunPhase.LEFT} or self._world.now - self._ended_at > grace_s

    def _check_progress(self) -> None:
        """Raise RunFailedError if the run is stuck. A real one would wait for people, but none will come here."""
        world = self._world
        waited_s = world.now - max(self._committed_at, self._faults.calm_at, self._churn.calm_at)
        specs = [home.spec for home in world.homes.values()]
        if self._ended_at is not None or waited_s < patience_s(specs, self._sites):
            return
        status = self._telemetry.newest_status
        why = "no participant is left"
        if world.up() and status is not None:
            why = waiting_for(status) or "its participants commit nothing"
        raise RunFailedError(
            f"The run cannot go on after step {self._order.step}, and was given up after {waited_s:.0f} s of virtual "
            f"time: {why.rstrip('.')}."
        )
