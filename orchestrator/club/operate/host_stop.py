"""How a host stops her club's run for all members, also from a login node or within a Slurm job."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from rich.console import Console

from actors.interface.status import MeshStatus, RunPhase
from actors.limits.allowance import LEAVE
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training, hosted_here
from orchestrator.club.folder.start import FOLLOWING, RESTART_S
from orchestrator.club.network.asking import NETWORK, Network
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.club.switching.stopping import post_stop, stops_by_mail
from orchestrator.config.loading import from_yaml
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.control.run_connection import ANSWER_S, connect
from orchestrator.run.ending.stopping import last_checkpoint_limit_s, wait_for_stop
from orchestrator.run.local.active_runs import find_run
from orchestrator.run.local.join_lock import LOCK, running_join
from orchestrator.run.local.shared_home import Place
from orchestrator.run.operate.stop import GRACE_S, POLL_S, REASON, settled_command, wait_while
from orchestrator.run.participants.calls import answers_in_time
from orchestrator.telemetry.incidents.incident import names as listed

STARTING_POLL_S = 2.0


def stop_club(run_id: str, console: Console) -> int | None:
    """Stop the club that the user means, and return the exit code; None if she means none. Raises ConfigError."""
    training = hosted_here(run_id)
    club = _club_with_cuts(run_id, training)
    if club is not None:
        return stop_labs(club, console.print, time.time())
    if training is not None and settled_command(training.folder) is not None:
        return _stop_host(training, console)
    return None


def _club_with_cuts(run_id: str, training: Training | None) -> ClubFolder | None:
    """Return the club that the user means, if its labs switch between cuts. Only its name selects another lab's."""
    if training is None and not run_id:
        return None
    clubs = ClubFolder.all(run_id) if training is None else [ClubFolder.at(training.folder)]
    club = next((club for club in clubs if club is not None and stops_by_mail(club)), None)
    if club is not None and settled_command(club.folder) is None:
        with contextlib.suppress(ConfigError):  # no run is under way
            find_run(club.notice.run_id, "", as_owner=True)
            return None  # that is another run of the same name, such as a trial with the club's config
    return club


def stop_labs(club: ClubFolder, say: Callable[[str], None], now: float, network: Network = NETWORK) -> int:
    """Send the host's word to labs with several cuts, without waiting. Raises ConfigError at another lab."""
    club = exchange_mail(club, network)  # another lab may have become the host
    post_stop(club, now)
    say(
        f"Run {club.notice.run_id} writes a checkpoint, and then its jobs end. A requeued job ends when it starts, and "
        "one that has never run has to be cancelled. The same commands continue the run."
    )
    return send_mail(club, say, network)


def _stop_host(training: Training, console: Console) -> int:
    """The members hear of a stop only within a run, so one that is just starting is awaited first."""
    say = console.print
    folder = training.folder
    job = _scheduled_job(folder)
    # A step of the host's job cannot wait for that to end: the scheduler would abort it.
    is_in_job = bool(job) and job == Place.here().job
    if job and not is_in_job:
        _check_within_reach(training, job)
    while True:
        status = _started_run(training, say)
        if (host := settled_command(folder)) is None:
            break
        if host.why_waiting:
            (folder / LEAVE).touch()
            if is_in_job:
                say(f"The host of {training.run_id} stops, and job {job} then ends. Its tickets stay valid.")
                return 0
            wait_while(lambda: running_join(folder) is not None)
            say(f"The host of {training.run_id} has stopped. Its tickets stay valid.")
            say("Members who wait for this machine go on waiting, until they end their commands with Ctrl+C.")
            return 0
        if is_in_job:
            _ask_to_stop(training, save=True)
        else:
            _stop_hosted(training, console)
        if status is not None and status.away:
            say(f"The stop has not reached {listed(sorted(status.away))}. Where a command still runs, Ctrl+C ends it.")
        if is_in_job:
            say(f"Run {training.run_id} writes a checkpoint, and then its jobs end. The same commands continue it.")
            return 0
        # If the run has just ended by itself, the command goes on with the next one, which is then stopped.
    say(f"Run {training.run_id} has stopped. The same commands continue it.")
    return 0


def _scheduled_job(folder: Path) -> str:
    """Return the id of the job in which a member's command runs; empty if there is none."""
    join = running_join(folder)
    return "" if join is None else (join.elsewhere or Place.here()).job


def _check_within_reach(training: Training, job: str) -> None:
    """Raise ConfigError on a login node, unless the host's job only waits. That one is stopped through its folder."""
    if (host := running_join(training.folder)) is None or host.why_waiting or host.elsewhere is None:
        return
    try:
        find_run(training.run_id, "")
    except ConfigError:
        raise ConfigError(
            f"The host of {training.run_id} runs in {host.elsewhere}. Stop the run there, with "
            f"`srun --jobid={job} --overlap --nodes=1 --ntasks=1 tessera stop {training.run_id}`."
        ) from None


def _started_run(training: Training, say: Callable[[str], object]) -> MeshStatus | None:
    """Return the status of the host's run, if she has one. While it starts, wait as long as that usually takes."""
    has_told = False
    while (host := settled_command(training.folder)) is not None and host.why_waiting in ("", FOLLOWING.rstrip(".")):
        status = None
        if not host.why_waiting:
            with contextlib.suppress(ConfigError), connect(training.run_id, "", as_owner=True) as connection:
                status = connection.status()
        # The command writes this file when it starts, and when it begins or ends a wait.
        is_overdue = abs(time.time() - (training.folder / LOCK).stat().st_mtime) >= RESTART_S
        if is_overdue or (status is not None and status.phase != RunPhase.STARTING):
            return status
        if not has_told:
            has_told = True
            say("The club is starting a run. This waits a moment for the members, so that they hear of the stop.")
        time.sleep(STARTING_POLL_S)
    return None


def _ask_to_stop(training: Training, *, save: bool) -> RunConfig:
    with connect(training.run_id, "", as_owner=True) as connection:
        actors = connection.actors().values()
        texts = answers_in_time([actor.config_text.remote() for actor in actors], ANSWER_S)
        if not texts:
            raise ConfigError(f"The host of {training.run_id} does not answer. It may be starting: try again.")
        answers_in_time([actor.stop.remote(REASON, save=save) for actor in actors], ANSWER_S)
    return from_yaml(texts[0])


def _stop_hosted(training: Training, console: Console) -> None:
    """Wait for the host's command without a connection: its Ray ends with it, and would take this process along."""

    def has_ended() -> bool:
        time.sleep(POLL_S)
        return running_join(training.folder) is None

    config = _ask_to_stop(training, save=True)
    console.print(f"Stopping run {training.run_id} for all its members")
    if not wait_for_stop(config, has_ended, last_checkpoint_limit_s(config) + GRACE_S, console):
        with contextlib.suppress(ConfigError):  # it has ended meanwhile
            _ask_to_stop(training, save=False)
        wait_while(lambda: not has_ended())
    if not has_ended():
        raise ConfigError(f"The host of {training.run_id} has not ended yet. Its terminal says what it waits for.")
