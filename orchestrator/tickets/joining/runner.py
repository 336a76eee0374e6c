"""The one loop of `tessera host` and `tessera join`, for every role, and for the API and the simulations too.

A command takes part in one run. For the next one it starts again, since Ray cannot be started twice in one process.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from rich.console import Console

from actors.limits.allowance import Allowance
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.run_config import RunConfig
from orchestrator.run.local.join_lock import only_join
from orchestrator.run.local.shared_home import Place
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.role import CheckedRole, NothingToDoError, Role, RunEnded, StartOverError
from orchestrator.tickets.joining.system import RunningSystem

FINISHED_AT = "finished-at.lock"
"""The note that names the last job whose work has ended with a training run."""


def take_part(
    kind: str, folder: Path, own: RunConfig, role: Callable[[Waiting], Role], console: Console, system: RunningSystem
) -> int:
    """Lock a participant's folder, wait for its run, take part until that ends here, and return the exit code.

    One call is one run. If the machine goes on with another, `system.ended` starts the command again and this does not
    return. So whatever the next run needs has to be in the folder by then.

    Raises ConfigError if another command has the folder, other ValueErrors and OSError, and KeyboardInterrupt while it
    waits.

    Args:
        kind: `host` or `join`.
        folder: the participant's state directory for this club or run.
        own: has the settings of this machine.
        role: makes this machine's role, once the folder is locked and work is allowed.
        console: gets what the person is told.
        system: this machine's clock, network, threads and participants.
    """
    with only_join(folder, by_user=not system.is_restarted) as note:
        if not system.is_restarted:
            system.check_machine(own, console, is_guest=kind == "join")
        return take_part_in_locked(kind, Waiting(folder, note, console, system.clock.sleep), own, role, system)


def join_checked(
    folder: Path,
    own: RunConfig,
    make_role: Callable[[Waiting], CheckedRole],
    console: Console,
    system: RunningSystem,
    *,
    only_check: bool = False,
) -> int:
    """Check a role, then take part in its run, and return the exit code.

    The check comes before any wait, so that the user hears of a refusal at once.

    With `only_check`, return 0 after that. A command does so before it starts itself in the background.
    """
    with only_join(folder, by_user=not system.is_restarted) as note:
        waiting = Waiting(folder, note, console, system.clock.sleep)
        role = make_role(waiting)
        if not system.is_restarted:
            with system.command(folder, own, console):
                role.check()
        return 0 if only_check else take_part_in_locked("join", waiting, own, lambda _: role, system)


def take_part_in_locked(
    kind: str, waiting: Waiting, own: RunConfig, role: Callable[[Waiting], Role], system: RunningSystem
) -> int:
    """Do the rest of `take_part` for a caller that has locked the folder."""
    if _has_finished_in_this_job(waiting.folder, system.place):
        waiting.console.print("The training has finished, so this job has nothing left to do.")
        return system.ended(waiting.folder, RunEnded("finished"), waiting.console, restarts=False)
    with system.command(waiting.folder, own, waiting.console):
        waiting.until_allowed(Allowance(own.limits, waiting.folder))
        end, restarts = _one_run(kind, role(waiting), waiting, system)
    return system.ended(waiting.folder, end, waiting.console, restarts=restarts)


def _has_finished_in_this_job(folder: Path, here: Place) -> bool:
    """A scheduler also requeues a job that it takes away in its last seconds. That one must not begin to serve."""
    earlier = Place.read(folder / FINISHED_AT)
    return earlier is not None and earlier.job == here.job and earlier.requeues != here.requeues


def _one_run(kind: str, role: Role, waiting: Waiting, system: RunningSystem) -> tuple[RunEnded, bool]:
    try:
        with role.site() as config:
            run = system.run(kind, config, waiting.console)
            with role.watching(run.stop, lambda: run.steps):
                end = run.until_ended(config)
    except StartOverError:
        return RunEnded("stopped"), True
    except NothingToDoError as error:
        waiting.console.print(str(error))
        return RunEnded("finished"), False
    goes_on = any(extension.goes_on_after_training(config) for extension in CONFIG_EXTENSIONS.all())
    if end.outcome == "finished" and not goes_on and system.place.job:
        with contextlib.suppress(OSError):
            system.place.write(waiting.folder / FINISHED_AT)
    return end, role.ended(end) and (end.outcome != "finished" or goes_on)
