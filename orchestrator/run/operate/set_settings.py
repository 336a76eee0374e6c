"""Carries out `tessera set`, with which the run's owner changes settings while the run trains.

The command signs the change with the owner's key, which makes it an *order*, and sends it to the participants. The
voters decide on it at the end of the round. Orders are numbered, and only one of each number is decided, so an order
that has lost to another one is sent again. A *journal* on this machine records the changes that are *due*, so that a
stop without a checkpoint does not lose them.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Sequence
from functools import partial

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.steps.consensus.change_order import ChangeOrder
from orchestrator.config.entry_changes import EntryChanges
from orchestrator.config.given import has_reference
from orchestrator.config.loading import from_yaml
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sources import from_arguments
from orchestrator.environment.output.plain_names import visible
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.run.control.change_effects import effect_of
from orchestrator.run.control.kept_changes import ChangeJournal, Notes, owners_changes, signed_order
from orchestrator.run.control.run_connection import RunConnection, connect, give_order, load_owner
from orchestrator.run.control.setting_orders import given_values, ordered_settings
from sharding.extensions import Hook
from sharding.plan.steering import Change, described

MAX_ATTEMPTS = 3
"""How often an order is sent. A correction must not lose to the mistaken order that still waits for the round's end."""
_WARNINGS: Hook[Callable[[RunConfig, Change], list[str]]] = Hook("orchestrator", "operate.hooks", "change_warnings")


def set_settings(
    run_id: str, arguments: Sequence[str], address: str, owner: str, console: Console, *, asks: bool = True
) -> int:
    """Give the voters a change, or list the changes so far. Return 1 if it is declined, or not decided in time.

    With `asks`, a person at a terminal has to confirm a large jump. A script is only warned.
    Raises ValueError with one sentence for a value that cannot be used, or without the owner's key.
    """
    notify = console.print
    check_without_run(arguments)
    with connect(run_id, address, as_owner=True) as connection:
        status = connection.status()
        run_id = connection.run_id
        config = from_yaml(connection.config_text())
        newest = config.steering.after(status.changes).newest
        values = given_values(arguments, dataclasses.replace(config, **vars(newest)))
        journal = ChangeJournal(config)
        if not values:
            for line in journal.listing(status):
                notify(visible(line))
            notify(f"Run {run_id} is at step {status.step} of {status.total_steps}. Add key=value to change a setting.")
            return 0
        key = load_owner(run_id, owner, "change its settings", status)
        settings = ordered_settings(config, status, values, notify)
        jumps = _show_effect(config, status, settings, notify)
        if jumps and asks and can_ask(console) and not is_confirmed(console):
            notify("Nothing was changed.")
            return 1
        requested = json.loads(settings)
        notify("The change is decided when the round ends. Ctrl+C ends the wait, but does not withdraw the change.")
        for _ in range(MAX_ATTEMPTS):
            # A second order of one round replaces the first, so it carries what that has left waiting.
            due = _kept(notify, partial(journal.add_due, status, requested)).due | requested
            order = signed_order(key, status, json.dumps(due, sort_keys=True))
            if not _give(connection, order):
                notify(f"The change is given, and waits for the round to end. Check with `tessera set {run_id}`.")
                return 1
            steering = config.steering.after(status.changes)
            status = connection.status()
            decided = owners_changes(status)[order.number :]
            # There are three outcomes: the run has ended without a decision, the requested values were decided, or
            # another order has won this number. In the last case, send the order again.
            if not decided:
                _kept(notify, partial(journal.withdraw, status))
                break
            notes = _kept(notify, partial(journal.record, status))
            change = next((change for change in decided if requested.items() <= change.values.items()), decided[0])
            decided_values = described(steering.resolved(change))
            if requested.items() <= change.values.items():
                notify(visible(f"From step {change.step} on, run {run_id} has {decided_values}."))
                return 0
            if notes.start and not requested.items() <= notes.due.items():  # a later command has corrected this one
                break
            notify(visible(f"Another change came first ({decided_values}), so this one follows it."))
            _show_effect(config, status, settings, notify)
    why = "another change came first" if decided else "the run has trained its last step"
    raise ConfigError(f"Nothing was changed, because {why}. See `tessera set {run_id}`.")


def check_without_run(arguments: Sequence[str]) -> None:
    """Raise ValueError for a mistake that is evident without the run's settings, before connecting to the run."""
    changes_entries = any(isinstance(value, EntryChanges) for value in from_arguments(arguments).values())
    if not (has_reference(list(arguments)) or changes_entries):
        given_values(arguments)


def _show_effect(config: RunConfig, status: MeshStatus, settings: str, say: Callable[[str], None]) -> list[str]:
    """Print the values before and after, and the warnings. Return the latter."""
    change = Change(status.step, settings)
    first_mix = [{"source": data.source, "weight": weight} for data, weight in config.data.sources()]
    effect = effect_of(config.steering.after(status.changes), change, first_mix, config.checkpoint.interval)
    warnings = [f"{jump}." for jump in effect.jumps]
    for warnings_about in _WARNINGS.all():
        warnings += warnings_about(config, change)
    for line in (*effect.lines, *(f"Warning: {warning}" for warning in warnings)):
        say(visible(line))
    return warnings


def _give(connection: RunConnection, order: ChangeOrder) -> bool:
    """Send an order. Return whether a change of its number is decided in time, or the run has trained its last step."""

    def is_over(status: MeshStatus) -> bool:
        return len(owners_changes(status)) > order.number or status.step >= status.total_steps

    return give_order(connection, lambda actor: actor.change_settings.remote(order), is_over)


def is_confirmed(console: Console) -> bool:
    """Ask the user at the terminal whether to make a change in spite of its warnings."""
    try:
        return console.input("Change it nevertheless (y/N)? ").strip().lower() in ("y", "yes")
    except EOFError:
        return False


def _kept(say: Callable[[str], None], write: Callable[[], Notes]) -> Notes:
    """Call `write`, and return the journal's content. If that fails, warn the user and return an empty journal."""
    try:
        return write()
    except OSError as error:
        say(f"The change cannot be noted on this machine ({error}). After a stop without a checkpoint, give it again.")
        return Notes()
