"""How a club's member asks the trustees to change settings of the run."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Sequence

from rich.console import Console

from actors.participant.storage.state_dir import joined_folders
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.people.setting_requests import SettingRequests
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.plain_names import visible
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.run.control.change_effects import effect_of
from orchestrator.run.control.setting_orders import given_values
from orchestrator.run.local.active_runs import find_run
from orchestrator.run.operate.set_settings import is_confirmed
from sharding.plan.steering import GO_BACK, Change


def meant_club(run_id: str) -> ClubFolder | None:
    """Return the club that the user means. Without a name, the newest run that is active here goes first."""
    if not run_id and joined_folders(""):
        with contextlib.suppress(ConfigError):
            _, run_id = find_run("", "")
    return ClubFolder.find(run_id)


def ask_for_change(club: ClubFolder, arguments: Sequence[str], console: Console, *, asks: bool) -> int:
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
    if effect.jumps and asks and can_ask(console) and not is_confirmed(console):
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
