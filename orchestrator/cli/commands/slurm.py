"""`tessera slurm`: what the batch script runs. It trains, hosts or joins on the job's nodes, and requeues the job."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import signal
from collections.abc import Callable, Sequence

from rich.console import Console

from actors.run_events.checkpoints import CheckpointCompleted
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.lab_seats import declared_boxes
from orchestrator.config.run_config import SLURM, ConfigError, RunConfig
from orchestrator.run.ending.errors import TerminatedError
from orchestrator.run.ending.interrupts import INTERRUPTED, ignored_interrupts, sigterm_raises
from orchestrator.run.ending.own_process import SCHEDULER_SIGNALS
from orchestrator.run.ending.signal_watch import sigterm_watched
from orchestrator.run.joining.slurm_seats import take_seats
from orchestrator.run.joining.ticket_file import TICKET_FILE, read_tickets
from orchestrator.run.local.ray_job import STOPPED
from orchestrator.run.participants.tickets import is_ticket
from orchestrator.run.slurm.array_tasks import claim_run, claim_tickets
from orchestrator.run.slurm.idle_watch import IdleState, idle_limited
from orchestrator.run.slurm.job import correct_variables, job_id, node_count
from orchestrator.run.slurm.requeue import Requeuer
from tessera import runs
from tessera.own_parts import prepared


def with_job_cluster(config: RunConfig) -> RunConfig:
    """Return the config with the Ray cluster that the job starts. Raises ConfigError if it names another."""
    if config.ray.address not in ("", SLURM):
        raise ConfigError("ray.address: the job starts its own Ray cluster, so leave this setting out.")
    return dataclasses.replace(config, ray=dataclasses.replace(config.ray, address=SLURM))


def train_in_job(config: RunConfig, command_line: str, console: Console) -> int:
    """Train on a Ray cluster of the job's nodes, and return the exit code. Raises ValueError."""
    job_id()
    config = with_job_cluster(config)
    notify = _printer(console)
    watcher = runs.command_watcher(config, console)

    def has_progressed() -> bool:
        if config.site.is_awaited:  # it may have waited for the other sites, which then wait for it
            return True
        events = watcher.telemetry.events() if watcher.telemetry is not None and watcher.trains else ()
        return any(event.name == CheckpointCompleted.__name__ for event in events)

    def train() -> int:
        claim_run(config, correct_variables(notify))

        def idle_state() -> IdleState:
            return IdleState(config.mesh, watcher.awaited, watcher.has_advanced)

        with idle_limited(config.run_id, idle_state, notify):
            return runs.run_command("train", prepared(config), command_line, console, watcher)

    return _with_requeue(train, has_progressed, notify)


def host_in_job(options: argparse.Namespace, arguments: Sequence[str], console: Console) -> int:
    """Host a club on the job's first node, and let the others be her lab's further boxes. See `join_in_job`."""
    job_id()
    if options.service:
        raise ConfigError("A job ends with its command, so it does not take --service.")
    if node_count() > (seats := 1 + len(declared_boxes())):
        raise ConfigError(f"This job has more nodes than the host has declared: ask for --nodes={seats}.")
    notify = _printer(console)

    def host() -> int:
        correct_variables(notify)
        club = Training.find("")
        if not (options.relay or options.address or (club is not None and club.address)):
            notify("If this job is requeued on another node, the members may not find it. Name a --relay for that.")
        # Also on one node, because a preemption's GraceTime begins with a signal to the job's steps only.
        return take_seats(arguments, [], hosts=True)

    return _with_requeue(host, lambda: True, notify)


def join_in_job(options: argparse.Namespace, arguments: Sequence[str], console: Console) -> int:
    """Take a seat on each of the job's nodes, and return the exit code. Raises ValueError.

    Args:
        options: those of `tessera join`.
        arguments: from which they were parsed.
        console: for the lines about the job.
    """
    job_id()
    if options.background or options.service:
        raise ConfigError("A job ends with its command, so it takes neither --background nor --service.")
    tickets = [word for word in arguments if is_ticket(word)]
    others = [word for word in arguments if not is_ticket(word)]
    if options.ticket_file:
        tickets += read_tickets(options.ticket_file)
        if not tickets:
            raise ConfigError(f"{options.ticket_file} has no complete ticket.")
        parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
        parser.add_argument(TICKET_FILE)
        _, others = parser.parse_known_args(others)
    notify = _printer(console)

    def join() -> int:
        return take_seats(others, claim_tickets(tickets, correct_variables(notify)))

    return _with_requeue(join, lambda: True, notify)


def _printer(console: Console) -> Callable[[str], None]:
    return console.print


def _with_requeue(work: Callable[[], int], has_progressed: Callable[[], bool], notify: Callable[[str], None]) -> int:
    """Do the job's work, and requeue the job if the scheduler interrupts it. Return the job's exit code.

    The last checkpoint may take longer than Slurm waits, so its SIGTERM is answered at once, while the work goes on.
    """
    requeuer = Requeuer(notify, has_progressed)
    with sigterm_raises(), contextlib.ExitStack() as watching:
        try:
            watching.enter_context(sigterm_watched(requeuer.decide))
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SCHEDULER_SIGNALS)  # see `orchestrator.__main__`
            code = work()
        except TerminatedError:
            INTERRUPTED.set()
            code = STOPPED
        with ignored_interrupts():
            watching.close()
            if code and INTERRUPTED.is_set():
                requeuer.decide()
                return code
    return 0 if code == STOPPED else code  # a run that its owner has stopped is no failed job
