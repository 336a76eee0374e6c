"""How a club's member asks the trustees to change settings of the run."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Sequence

from rich.console import Console

from actors.participant.storage.state_dir import joined_folders
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.moved_relay import meets_at_relay, move_relay
from orchestrator.club.network.asking import NETWORK, Network
from orchestrator.club.network.port import checked_relay
from orchestrator.club.people.setting_requests import SettingRequests
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.config.loading import plain_values
from orchestrator.config.run_config import ConfigError
from orchestrator.config.sources import from_arguments
from orchestrator.environment.output.plain_names import visible
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.run.control.change_effects import effect_of
from orchestrator.run.control.setting_orders import given_values
from orchestrator.run.local.active_runs import find_run
from orchestrator.run.local.join_lock import running_join
from orchestrator.run.operate.set_settings import check_without_run, is_confirmed
from sharding.plan.steering import GO_BACK, Change

_RELAY = "mesh.relay"


def meant_club(run_id: str) -> ClubFolder | None:
    """Return the club that the user means. Without a name, the newest run that is active here goes first."""
    if not run_id and joined_folders(""):
        with contextlib.suppress(ConfigError):
            _, run_id = find_run("", "")
    return ClubFolder.find(run_id)


def ask_for_change(club: ClubFolder, arguments: Sequence[str], console: Console, *, asks: bool) -> int:
    """Put a change before the trustees, or list the changes. It needs no running command, and does not wait."""
    say = console.print
    if meets_at_relay(club) and _RELAY in (named := from_arguments(arguments)):
        if len(named) > 1:
            raise ConfigError(f"Give {_RELAY} alone, since it is only for this lab, and no trustee votes on it.")
        return follow_relay(club, checked_relay(str(plain_values(named, [_RELAY])[_RELAY] or ""), _RELAY), say)
    check_without_run(arguments)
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


def follow_relay(club: ClubFolder, address: str, say: Callable[[str], None], network: Network = NETWORK) -> int:
    """Let this lab meet the others at a relay's new `host:port`, and return 0. Raises ValueError, OSError.

    It needs no vote, and a queued job keeps its place. The new relay gets the mail that the old one has held.
    """
    move_relay(club.folder, address)
    say(f"{club.folder.name} meets the other labs at {address} from now on. Each of them runs this command, too.")
    if running_join(club.folder) is not None:
        say("Requeue your job, unless its log shows that it has started again.")
    exchange_mail(club, network)
    return 0
