"""`tessera set`: the owner changes settings of a run that trains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.steps.consensus.change_order import ChangeOrder
from orchestrator.config.loading import from_yaml
from orchestrator.config.run_config import ConfigError
from orchestrator.run.owner_orders import give_order
from orchestrator.run.run_connection import connect, load_owner
from orchestrator.run.setting_orders import given_values, ordered_settings
from sharding.plan.steering import Change, described


def set_settings(run_id: str, arguments: Sequence[str], address: str, owner: str, console: Console) -> int:
    """Give the voters a change, or list the changes so far. Return 1 if it is not decided in time.

    Raises ValueError with one sentence for a value that cannot be used, or without the owner's key.
    """
    say = partial(console.print, highlight=False, markup=False, soft_wrap=True)
    if "=" in run_id:  # the newest run
        arguments = [run_id, *arguments]
        run_id = ""
    values = given_values(arguments)
    with connect(run_id, address, as_owner=True) as connection:
        status = connection.status()
        run_id = connection.run_id
        config = from_yaml(connection.config_text())
        steering = config.steering.after(status.changes)
        if not values:
            for one in status.changes:
                what = described(steering.resolved(one)) or f"{one.skipped:,} samples are skipped"
                say(f"From step {one.step}: {what}")
            say(f"Run {run_id} is at step {status.step} of {status.total_steps}. Add key=value to change a setting.")
            return 0
        key = load_owner(run_id, owner, "change its settings", status)
        order = ChangeOrder(len(_signed(status)), ordered_settings(config, status, values, say))
        order = replace(order, signature=key.sign(order.text(run_id, status.config_hash)))

        def is_over(now: MeshStatus) -> bool:
            return len(_signed(now)) > order.number or now.step >= now.total_steps

        if not give_order(connection, lambda actor: actor.change_settings.remote(order), is_over):
            say(f"The change is given, and waits for the round to end. Check with `tessera set {run_id}`.")
            return 1
        decided = _signed(connection.status())[order.number :]
        if not decided or decided[0].signature != order.signature:
            why = "another change came first" if decided else "the run has trained its last step"
            raise ConfigError(f"Nothing was changed, because {why}. See `tessera set {run_id}`.")
    say(f"From step {decided[0].step} on, run {run_id} has {described(steering.resolved(decided[0]))}.")
    if config.checkpoint.url:
        say("A checkpoint follows this round. If you stop the run before that, give the change again.")
    return 0


def _signed(status: MeshStatus) -> list[Change]:
    return [one for one in status.changes if one.signature]
