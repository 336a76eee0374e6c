"""Carries out `tessera remove-voters`: lets a run continue that has permanently lost the majority of its voters.

The quorum keeps two halves of a partitioned mesh from training two models. A removal signed by the run's owner replaces
it for one view: the named participants lose their votes, and a majority of the others decides.
"""

from __future__ import annotations

import re
import time
from collections.abc import Sequence

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.run_events.base import RunEvent
from actors.run_events.voter_removal import RISK
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.run.control.run_connection import connect, load_owner
from orchestrator.run.participants.voter_removal import ENDED, UnattendedRemoval, send_removal

WARNING = f"Only continue if these participants are lost for good. {RISK}"
LOOK_INTERVAL_S = 1.0
SECONDS = {"": 1, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600}


def remove_voters(
    run_id: str, address: str, names: Sequence[str], owner: str, *, assume_yes: bool, console: Console
) -> int:
    """Remove the votes of `names`, or only list the lost voters if it is empty; return the exit code.

    Args:
        run_id: id of the run.
        address: of its Ray cluster; empty to look it up by the run id.
        names: participants whose votes are lost for good.
        owner: folder with the owner's key; empty for the folder in which the run created it.
        assume_yes: do not ask for confirmation.
        console: for the list, the warning and the question.

    Raises ConfigError if a participant is unknown or still reachable, or without the owner's key.
    """
    with connect(run_id, address, as_owner=True) as connection:
        status = connection.status()
        _print_lost_voters(status, console)
        if not names:
            return 0
        voters = lost_voters(status, names)
        console.print(WARNING)
        if not assume_yes and not _confirmed(console):
            return 1
        key = load_owner(connection.run_id, owner, "remove voters", status)
        send_removal(key, connection.run_id, status.committed_view, voters, connection.actors().values())
        console.print(f"Asked the remaining participants to continue without {', '.join(names)}")
    return 0


def watch_voters(
    run_id: str, address: str, names: Sequence[str], after: str, owner: str, *, assume_yes: bool, console: Console
) -> int:
    """Until the run ends, remove the lost voters whenever it has had no quorum for a while; return the exit code.

    Args:
        run_id: id of the run.
        address: of its Ray cluster; empty to look it up by the run id.
        names: must be empty.
        after: how long, such as `2m`.
        owner: folder with the owner's key; empty for the folder in which the run created it.
        assume_yes: do not ask for confirmation.
        console: for the warning, the question and each removal.

    Raises ConfigError for an invalid time, without the owner's key, or if no participant answers at first.
    """

    def say(text: str) -> None:
        console.print(text)

    def report(event: RunEvent) -> None:
        say(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {event.sentence}")

    if names:
        raise ConfigError("--after removes whoever is lost then. Give either names or --after.")
    after_s = parse_after(after)
    with connect(run_id, address, as_owner=True) as connection:
        status = connection.status()
        key = load_owner(connection.run_id, owner, "remove voters", status)
        say(f"Lost voters will be removed whenever the run has had no quorum for {after_s:g} s. {RISK}")
        if not assume_yes and not _confirmed(console, "Watch the run, and remove voters without asking again"):
            return 1
        say(f"Watching run {connection.run_id}. Ctrl+C ends that, and the run continues.")
        remove = UnattendedRemoval(key, after_s, lambda: connection.actors().values(), report)
        has_answered = True
        while status.phase not in ("finished", "failed", "stopped"):
            time.sleep(LOOK_INTERVAL_S)
            try:
                status = connection.status()
            except ConfigError:
                if not connection.actors():
                    say("The run has no participants here any more. If it continues elsewhere, it is not watched.")
                    return 1
                if has_answered:  # Ray may restart them
                    say("No participant here answers. Nobody is removed until one does.")
                has_answered = False
            else:
                has_answered = True
                if status.phase in ENDED:  # perhaps only for that participant
                    status = next((other for other in connection.statuses() if other.phase not in ENDED), status)
                remove(status)
        say(f"Run {connection.run_id} has {status.phase}.")
    return 0


def parse_after(text: str) -> float:
    """Return the seconds of `90s`, `2m` or `1.5h`. Raises ConfigError."""
    match = re.fullmatch(r"\s*([0-9]{1,6}(?:\.[0-9]{1,6})?)\s*([a-z]*)\s*", text)
    if match is None or match[2] not in SECONDS or not float(match[1]):
        raise ConfigError(f"--after {text!r} is not a time above 0, such as 90s, 2m or 1h.")
    return float(match[1]) * SECONDS[match[2]]


def _print_lost_voters(status: MeshStatus, console: Console) -> None:
    lost = [vote for vote in status.votes if vote.lost]
    console.print(f"View {status.committed_view}: {len(lost)} of {len(status.votes)} voters are lost")
    for vote in lost:
        console.print(f"  {vote.name}: {vote.lost}")
    if others := sum(bool(member.lost) for member in status.non_voters):
        console.print(f"{others} members without a vote are lost, too; a removal includes them")
    if status.paused:
        console.print(f"The run is paused: {status.paused}")


def lost_voters(status: MeshStatus, names: Sequence[str]) -> dict[str, int]:
    """Return peer id -> generation of the named voters, and of all lost members without a vote.

    The latter are included because they might otherwise be chosen as substitute voters. Raises ConfigError for a name
    that is unknown or reachable.
    """
    votes = {vote.name: vote for vote in (*status.votes, *status.non_voters)}
    for name in names:
        if name not in votes:
            voters = ", ".join(vote.name for vote in status.votes)
            raise ConfigError(f"{name} is not a voter of view {status.committed_view}. Voters: {voters}.")
        if not votes[name].lost:
            raise ConfigError(f"{name} is reachable and keeps its vote. Only lost voters can be removed.")
    lost = [*(votes[name] for name in names), *(member for member in status.non_voters if member.lost)]
    return {member.peer_id: member.generation for member in lost}


def _confirmed(console: Console, question: str = "Remove these voters") -> bool:
    if not can_ask(console):
        raise ConfigError("Cannot ask for confirmation without a terminal. Use --yes to confirm.")
    return console.input(f"{question} (y/N)? ").strip().lower().startswith("y")
