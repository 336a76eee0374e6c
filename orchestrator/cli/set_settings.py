"""`tessera set`: the owner changes settings of a run that trains."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.steps.consensus.change_order import ChangeOrder
from orchestrator.config.loading import from_yaml
from orchestrator.config.run_config import ConfigError
from orchestrator.output.plain_names import visible
from orchestrator.output.standard_streams import can_ask
from orchestrator.run.control.change_effects import effect_of
from orchestrator.run.control.kept_changes import ChangeJournal, owners_changes, signed_order
from orchestrator.run.control.owner_orders import give_order
from orchestrator.run.control.run_connection import RunConnection, connect, load_owner
from orchestrator.run.control.setting_orders import given_values, ordered_settings
from sharding.plan.steering import Change, described

MAX_ATTEMPTS = 3
"""A correction must not be lost to the mistake that it corrects, which may still wait for the end of the round."""


def set_settings(
    run_id: str, arguments: Sequence[str], address: str, owner: str, console: Console, *, asks: bool = True
) -> int:
    """Give the voters a change, or list the changes so far. Return 1 if it is declined, or not decided in time.

    With `asks`, a person at a terminal has to confirm a large jump. A script is only warned.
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
        journal = ChangeJournal(config)
        if not values:
            for line in journal.listing(status):
                say(visible(line))
            say(f"Run {run_id} is at step {status.step} of {status.total_steps}. Add key=value to change a setting.")
            return 0
        key = load_owner(run_id, owner, "change its settings", status)
        for _ in range(MAX_ATTEMPTS):
            steering = config.steering.after(status.changes)
            settings = ordered_settings(config, status, values, say)
            effect = effect_of(steering, Change(status.step, settings))
            for line in (*effect.lines, *(f"Warning: {jump}." for jump in effect.jumps)):
                say(visible(line))
            if effect.jumps and asks and can_ask(console) and not _is_confirmed(console):
                say("Nothing was changed.")
                return 1
            order = signed_order(key, status, settings)
            say("The change is decided when the round ends. Ctrl+C ends the wait, but does not withdraw the change.")
            if not _give(connection, order):
                _keep(say, partial(journal.add_due, status, json.loads(settings)))
                say(f"The change is given, and waits for the round to end. Check with `tessera set {run_id}`.")
                return 1
            status = connection.status()
            decided = owners_changes(status)[order.number :]
            if not decided:
                break
            change = decided[0]
            values_now = described(steering.resolved(change))
            if change.signature == order.signature:
                _keep(say, partial(journal.record, status))
                say(visible(f"From step {change.step} on, run {run_id} has {values_now}."))
                return 0
            say(visible(f"Another change came first ({values_now}), so this one follows it."))
    why = "another change came first" if decided else "the run has trained its last step"
    raise ConfigError(f"Nothing was changed, because {why}. See `tessera set {run_id}`.")


def _give(connection: RunConnection, order: ChangeOrder) -> bool:
    """Return whether a change of this order's number is decided in time, or the run has trained its last step."""

    def is_over(now: MeshStatus) -> bool:
        return len(owners_changes(now)) > order.number or now.step >= now.total_steps

    return give_order(connection, lambda actor: actor.change_settings.remote(order), is_over)


def _is_confirmed(console: Console) -> bool:
    try:
        return console.input("Change it nevertheless (y/N)? ").strip().lower() in ("y", "yes")
    except EOFError:
        return False


def _keep(say: Callable[[str], None], write: Callable[[], object]) -> None:
    try:
        write()
    except OSError as error:
        say(f"The change cannot be noted on this machine ({error}). After a stop without a checkpoint, give it again.")
