"""`tessera upgrade`: shows the levels of a run and of its members, and lets the owner raise that of the run."""

from __future__ import annotations

from dataclasses import replace

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.steps.consensus.level_order import LevelOrder
from orchestrator.config.run_config import ConfigError
from orchestrator.run.control.owner_orders import give_order
from orchestrator.run.control.run_connection import connect, load_owner
from orchestrator.telemetry.incidents.incident import names


def obstacle(status: MeshStatus, *, without_absent: bool) -> str:
    """Return a sentence that says why the level cannot be raised now; empty if it can."""
    levels = sorted(status.member_levels.items())
    if old := [name for name, level in levels if level is not None and level <= status.level]:
        return f"Level {status.level + 1} needs a newer release at {names(old)}."
    if not without_absent and (away := [name for name, level in levels if level is None]):
        return f"Away now: {names(away)}. Wait, or add --without-absent: they then need the new release to come back."
    return ""


def upgrade(run_id: str, address: str, owner: str, console: Console, *, raises: bool, without_absent: bool) -> int:
    """Show the levels, or raise that of the run; return 1 if that is not decided in time.

    Raises ConfigError if a member is not ready, without the owner's key, or if no participant answers.
    """
    say = console.print
    with connect(run_id, address, as_owner=raises) as connection:
        status = connection.status()
        run_id = connection.run_id
        if not status.level:
            raise ConfigError(f"Run {run_id} has no level: it has not begun here, or its release is 0.4.0 or older.")
        say(f"Run {run_id} is at level {status.level}.")
        for name, level in sorted(status.member_levels.items()):
            say(f"  {name} is away" if level is None else f"  {name} has a release of level {level}")
        why_not = obstacle(status, without_absent=without_absent)
        if not raises:
            say(why_not or "The members are ready. Let trustees who are no members upgrade, too; then add --raise.")
            return 0
        if why_not:
            raise ConfigError(why_not)
        order = LevelOrder(status.level + 1, without_absent)
        order = replace(order, signature=load_owner(run_id, owner, "raise the level", status).sign(order.text(run_id)))
        if not give_order(
            connection, lambda actor: actor.raise_level.remote(order), lambda now: now.level >= order.level
        ):
            say(f"The order is given, and waits for the round to end. Check with `tessera upgrade {run_id}`.")
            return 1
        say(f"Run {run_id} goes on at level {order.level}.")
    return 0
