"""The ways in which a site ends before its run has finished: it stops the run, leaves it, goes away or detaches.

A *site* is the participants that one command runs. The driver makes a `SiteEnding` after Ctrl+C, SIGTERM or a request
to stop, and calls `choose`, then the method for that choice. *Stopping* ends the run for all sites. *Leaving* gives up
this site's stages for good. *Going away* saves them for a later return. *Detaching* ends only the driver.

Unless the user chooses otherwise at a terminal, `site.on_signal` decides. A site that runs alone stops the run, and one
that has joined with a ticket leaves. One of several invited sites (`site.is_awaited`) goes away, and so does a club's
machine. After `ray job stop`, the driver has only seconds, so it may exit while its participants still save.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Sequence

import ray
from rich.console import Console

from actors.interface.site import OnSignal
from actors.steps.member.interruption import PASSES_S
from orchestrator.artifacts.seals.sealed_run import without_driver
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.standard_streams import can_ask, finish_output
from orchestrator.run.checkpoints.final_checkpoint import has_store, show_checkpoint
from orchestrator.run.checkpoints.stopped_job import name_checkpoint_later
from orchestrator.run.cluster.connection import is_cluster_gone
from orchestrator.run.ending.errors import EXIT_CODES, StopRequestedError, TerminatedError
from orchestrator.run.ending.interrupts import ignore_sigterm
from orchestrator.run.ending.stopping import last_checkpoint_limit_s, wait_for_stop
from orchestrator.run.features.extension import kind_of_site
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.local.ray_job import stop_grace_s, submission_id
from orchestrator.run.local.shared_home import Place
from orchestrator.run.monitoring.monitor import RunMonitor
from orchestrator.run.participants.voter_removal import removal_without_driver

STOP_REASON = "stopped by the run's owner"
CLEAN_UP_S = 2.0
"""The part of the time granted by `ray job stop` that the driver needs to end the participants and write the report."""


class SiteEnding:
    """Acts on a signal, or on a program's request to stop. It kills no participant: the driver does that afterwards.

    Args:
        context: has the config with which the participants run.
        monitor: watches these participants.
        features: are told of a stop, and of a detachment.
        console: for questions and waits.
        interrupt: TerminatedError for SIGTERM, StopRequestedError for a request, and otherwise Ctrl+C.
    """

    def __init__(
        self,
        context: DriverContext,
        monitor: RunMonitor,
        features: Sequence[Feature],
        console: Console,
        interrupt: KeyboardInterrupt,
    ) -> None:
        self._context = context
        self._config = context.config
        self._telemetry = context.telemetry
        self._notify = context.notify
        self._monitor = monitor
        self._features = features
        self._console = console
        self._interrupt = interrupt
        self._have_stopped = False
        self._is_job = isinstance(interrupt, TerminatedError) and bool(submission_id())
        """Whether `ray job stop` is about to kill this process. Participants outlive it, and finish by themselves."""

    def choose(self) -> OnSignal:
        """Return how the site ends. After Ctrl+C on a terminal, the user is asked whether the run should continue."""
        site = self._config.site
        # A program's request to stop is meant for the whole run, unlike a signal to one of several invited sites.
        if site.is_awaited and isinstance(self._interrupt, StopRequestedError):
            return OnSignal.STOP_RUN
        may_stop = site.on_signal is OnSignal.STOP_RUN or site.is_awaited
        if not may_stop or isinstance(self._interrupt, TerminatedError | StopRequestedError):
            return site.on_signal
        if not can_ask(self._console) or not site.trains:  # a run that only serves has its gateway in this process
            return site.on_signal
        self._telemetry.close_display()  # it would overwrite the question
        choices = {"s": OnSignal.STOP_RUN, "c": OnSignal.DETACH}
        stop = "Stop the run (s, Enter)"
        if not site.starts_all:
            choices["l"] = OnSignal.LEAVE
            stop = "Stop the run at all sites (s, Enter), leave it to the others (l),"
        if site.is_awaited:
            stop = "Go away for a while (Enter), stop the run at all sites (s), leave it to the others (l),"
        with contextlib.suppress(KeyboardInterrupt, EOFError):
            answer = self._console.input(f"{stop} or let it continue in the background (c)? ")
            return choices.get(answer.strip().lower()[:1], site.on_signal)
        return site.on_signal

    def stop_run(self) -> None:
        """Let the participants write a last checkpoint, and end the run for all."""
        config = self._config
        ignore_sigterm()  # some senders repeat it
        for feature in self._features:
            feature.stopping()
        for actor in self._context.actors():
            actor.stop.remote(stop_reason(self._context))
        if self._console.is_terminal and config.checkpoint.url:
            self._telemetry.close_display()  # it would overwrite the wait
        limit_s = last_checkpoint_limit_s(config)
        if self._is_job:
            limit_s = min(limit_s, max(0.0, stop_grace_s() - CLEAN_UP_S))
        has_stopped = wait_for_stop(config, self._has_ended, limit_s, self._console, is_job=self._is_job)
        if not has_stopped and self._is_job and config.checkpoint.url:
            for feature in self._features:
                feature.cut_short()
            self._telemetry.finish("stopped", "the job was stopped")
            self._exit(EXIT_CODES["stopped"], is_saving=has_store(config))

    def _has_ended(self) -> bool:
        """Return whether the participants have stopped and no feature is still saving, or the cluster is gone."""
        if is_cluster_gone():
            self._notify("The Ray cluster has ended, and the participants with it.")
            return True
        self._have_stopped = self._have_stopped or self._monitor.has_ended()
        return self._have_stopped and not any(feature.is_saving() for feature in self._features)

    def go_away(self) -> None:
        """Let this site's participants save their state and end, so that they can come back."""
        if not isinstance(self._interrupt, StopRequestedError):
            self._notify("This machine saves its state and goes away. Ctrl+C again ends at once.")
        ignore_sigterm()  # a shutdown may repeat it
        # `leave` waits for the step under way, but a scheduler's SIGKILL may come long before that step ends.
        # `interrupt` saves as soon as the shards have finished their passes, which may take `PASSES_S`.
        is_scheduled = isinstance(self._interrupt, TerminatedError) and bool(Place.here().job)
        is_at_once = is_scheduled or self._config.site.is_awaited
        calls = []
        for actor in self._context.actors():
            method = actor.interrupt if is_at_once else actor.leave
            calls.append(method.remote("its command was ended"))
        limit_s = stop_grace_s() - CLEAN_UP_S if self._is_job else last_checkpoint_limit_s(self._config)
        if is_at_once and not self._is_job:
            limit_s += PASSES_S
        deadline = time.monotonic() + limit_s
        ray.wait(calls, num_returns=len(calls), timeout=0.5)
        while not self._has_ended():
            if time.monotonic() > deadline:
                if self._is_job:
                    self._telemetry.finish("stopped", "the job was stopped")
                    self._exit(EXIT_CODES["stopped"])
                return

    def leave(self) -> None:
        """Let this site's participants finish their work and leave; the run continues without them."""
        stays = " If nobody else has this part of the model, this machine stays until somebody takes its place."
        if not kind_of_site(self._config).may_hold_only_replica:
            stays = ""
        self._notify(f"Finishing the work under way, then leaving the run.{stays} Ctrl+C again ends at once.")
        for actor in self._context.actors():
            actor.leave.remote("its command was ended, by Ctrl+C or a signal")
        self._monitor.wait_until_left()

    def detach(self) -> None:
        """End this process, and let the run continue without a driver."""
        run_id = self._config.run_id
        self._telemetry.detach()
        self._notify(f"Run {run_id} continues. Stop it with `tessera stop {run_id}`.")
        for line in hand_over_lines(self._config):
            self._notify(line)
        self._exit(0)

    def _exit(self, code: int, *, is_saving: bool = False) -> None:
        """End this process without any cleanup: the participants and their Ray cluster need no driver."""
        for feature in self._features:
            feature.detach(run_continues=code == 0)
        if is_saving:
            name_checkpoint_later(self._config, self._telemetry.last_commit, self._console)
        else:
            events = self._telemetry.events()
            show_checkpoint(self._config, events, finished=False, console=self._console, continues=True)
        finish_output(self._console)
        os._exit(code)


def hand_over_lines(config: RunConfig) -> list[str]:
    """Return the lines that tell the user what to expect of a run that continues without its driver."""
    return [*without_driver(config.checkpoint), *removal_without_driver(config)]


def stop_reason(context: DriverContext) -> str:
    """Return the words that say who has stopped the run. Any invited site may do that."""
    if context.is_owner:
        return STOP_REASON
    return f"stopped at the site of {', '.join(participant.spec.name for participant in context.participants[:3])}"
