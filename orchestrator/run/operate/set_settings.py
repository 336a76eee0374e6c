"""`tessera set`: the owner changes settings of a run that trains, or a club's member asks for that."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Callable, Sequence
from functools import partial

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.participant.storage.state_dir import joined_folders
from actors.steps.consensus.membership_messages import ChangeOrder
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.people.setting_requests import SettingRequests
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.config.entry_changes import EntryChanges
from orchestrator.config.given import has_reference
from orchestrator.config.loading import from_yaml
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sources import from_arguments
from orchestrator.environment.output.plain_names import visible
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.open_run.admission.preflight import source_warning
from orchestrator.run.control.change_effects import effect_of
from orchestrator.run.control.kept_changes import ChangeJournal, Notes, owners_changes, signed_order
from orchestrator.run.control.owner_orders import give_order
from orchestrator.run.control.run_connection import RunConnection, connect, load_owner
from orchestrator.run.control.setting_orders import given_values, ordered_settings
from orchestrator.run.local.active_runs import find_run
from sharding.plan.steering import GO_BACK, MIX, Change, described

MAX_ATTEMPTS = 3
"""A correction must not be lost to the mistake that it corrects, which may still wait for the end of the round."""


def set_settings(
    run_id: str, arguments: Sequence[str], address: str, owner: str, console: Console, *, asks: bool = True
) -> int:
    """Give the voters a change, or list the changes so far. Return 1 if it is declined, or not decided in time.

    With `asks`, a person at a terminal has to confirm a large jump. A script is only warned.
    Raises ValueError with one sentence for a value that cannot be used, or without the owner's key.
    """
    say = console.print
    if "=" in run_id:  # the newest run
        arguments = [run_id, *arguments]
        run_id = ""
    changes_entries = any(isinstance(value, EntryChanges) for value in from_arguments(arguments).values())
    if not (has_reference(list(arguments)) or changes_entries):  # a mistake is named without a run, too
        given_values(arguments)
    if not (address or owner) and (club := _club(run_id)) is not None:
        return _ask_club(club, arguments, console, asks=asks)
    with connect(run_id, address, as_owner=True) as connection:
        status = connection.status()
        run_id = connection.run_id
        config = from_yaml(connection.config_text())
        newest = config.steering.after(status.changes).newest
        values = given_values(arguments, dataclasses.replace(config, **vars(newest)))
        journal = ChangeJournal(config)
        if not values:
            for line in journal.listing(status):
                say(visible(line))
            say(f"Run {run_id} is at step {status.step} of {status.total_steps}. Add key=value to change a setting.")
            return 0
        key = load_owner(run_id, owner, "change its settings", status)
        settings = ordered_settings(config, status, values, say)
        jumps = _show_effect(config, status, settings, say)
        if jumps and asks and can_ask(console) and not _is_confirmed(console):
            say("Nothing was changed.")
            return 1
        own = json.loads(settings)
        say("The change is decided when the round ends. Ctrl+C ends the wait, but does not withdraw the change.")
        for _ in range(MAX_ATTEMPTS):
            # A second order of one round replaces the first, so it carries what that has left waiting.
            due = _kept(say, partial(journal.add_due, status, own)).due | own
            order = signed_order(key, status, json.dumps(due, sort_keys=True))
            if not _give(connection, order):
                say(f"The change is given, and waits for the round to end. Check with `tessera set {run_id}`.")
                return 1
            steering = config.steering.after(status.changes)
            status = connection.status()
            decided = owners_changes(status)[order.number :]
            if not decided:
                _kept(say, partial(journal.withdraw, status))
                break
            notes = _kept(say, partial(journal.record, status))
            change = next((change for change in decided if own.items() <= change.values.items()), decided[0])
            decided_values = described(steering.resolved(change))
            if own.items() <= change.values.items():
                say(visible(f"From step {change.step} on, run {run_id} has {decided_values}."))
                return 0
            if notes.start and not own.items() <= notes.due.items():  # a later command has corrected this one
                break
            say(visible(f"Another change came first ({decided_values}), so this one follows it."))
            _show_effect(config, status, settings, say)
    why = "another change came first" if decided else "the run has trained its last step"
    raise ConfigError(f"Nothing was changed, because {why}. See `tessera set {run_id}`.")


def _club(run_id: str) -> ClubFolder | None:
    """Return the club that the user means. Without a name, the newest run that is active here goes first."""
    if not run_id and joined_folders(""):
        with contextlib.suppress(ConfigError):
            _, run_id = find_run("", "")
    return ClubFolder.find(run_id)


def _ask_club(club: ClubFolder, arguments: Sequence[str], console: Console, *, asks: bool) -> int:
    """Put a change before the trustees, or list the changes. It needs no running command, and does not wait."""
    say = console.print
    club = exchange_mail(club)
    run_id = club.notice.run_id
    requests = SettingRequests(club)
    steering = requests.steering
    values = given_values(arguments, dataclasses.replace(requests.config, **vars(steering.newest)))
    if not values:
        for line in requests.listing():
            say(visible(line))
        if commits := requests.checkpoints():
            say(f"The run has checkpoints of step {', '.join(map(str, commits))}. {GO_BACK}=STEP goes back to one.")
        say(f"This machine has seen step {requests.step} of {steering.total_steps}. Add key=value to change a setting.")
        return 0
    change = requests.checked(values)
    effect = effect_of(steering, Change(requests.step, change.settings), [], requests.config.checkpoint.interval)
    for line in (*effect.lines, *(f"Warning: {jump}." for jump in effect.jumps)):
        say(visible(line))
    if effect.jumps and asks and can_ask(console) and not _is_confirmed(console):
        say("Nothing was changed.")
        return 1
    intention, replaced = requests.ask(change)
    for earlier in replaced:
        say(f"Your earlier request {earlier.code} is withdrawn.")
    if missing := requests.log.missing(intention):
        say(
            f"It needs {missing} more of the trustees to run `tessera trustee approve`, or this same command. "
            f"Its code is {intention.code}."
        )
    else:
        say("Enough trustees agree.")
    say(f"It applies from the first step after that. `tessera set {run_id}` shows where it stands.")
    return send_mail(club, say)


def _show_effect(config: RunConfig, status: MeshStatus, settings: str, say: Callable[[str], None]) -> list[str]:
    """Print the values before and after, and the warnings. Return the latter."""
    change = Change(status.step, settings)
    first_mix = [{"source": data.source, "weight": weight} for data, weight in config.data.sources()]
    effect = effect_of(config.steering.after(status.changes), change, first_mix, config.checkpoint.interval)
    warnings = [f"{jump}." for jump in effect.jumps]
    if config.layout.reserved_stages:
        warnings += filter(None, (source_warning(entry["source"]) for entry in change.values.get(MIX, ())))
    for line in (*effect.lines, *(f"Warning: {warning}" for warning in warnings)):
        say(visible(line))
    return warnings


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


def _kept(say: Callable[[str], None], write: Callable[[], Notes]) -> Notes:
    """Return the journal after writing to it, or an empty one if it cannot be written."""
    try:
        return write()
    except OSError as error:
        say(f"The change cannot be noted on this machine ({error}). After a stop without a checkpoint, give it again.")
        return Notes()
