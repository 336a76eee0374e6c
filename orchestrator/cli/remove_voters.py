"""`tessera remove-voters`: lets a run continue that has permanently lost the majority of its voters.

The quorum keeps two halves of a partitioned mesh from training two models. A removal signed by the run's owner replaces
it for one view: the named participants lose their votes, and a majority of the others decides.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.steps.consensus.membership_messages import removal_text
from orchestrator.config.run_config import ConfigError
from orchestrator.output.standard_streams import can_ask
from orchestrator.run.run_connection import connect, load_owner

WARNING = (
    "Only continue if these participants are lost for good. If a majority of the voters still runs somewhere out of "
    "reach, it continues there too, and the run splits into two models. A step that only the lost participants had "
    "agreed on is trained again."
)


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
        import ray

        status = connection.status()
        _print_lost_voters(status, console)
        if not names:
            return 0
        voters = lost_voters(status, names)
        console.print(WARNING, highlight=False)
        if not assume_yes and not _confirmed(console):
            return 1
        signature = load_owner(connection.run_id, owner, "remove voters").sign(
            removal_text(connection.run_id, status.committed_view, voters)
        )
        for actor in connection.actors().values():
            with contextlib.suppress(ray.exceptions.RayError):
                actor.remove_voters.remote(status.committed_view, voters, signature.hex())
        console.print(f"Asked the remaining participants to continue without {', '.join(names)}", highlight=False)
    return 0


def _print_lost_voters(status: MeshStatus, console: Console) -> None:
    lost = [vote for vote in status.votes if vote.lost]
    console.print(f"View {status.committed_view}: {len(lost)} of {len(status.votes)} voters are lost", highlight=False)
    for vote in lost:
        console.print(f"  {vote.name}: {vote.lost}", markup=False, highlight=False)
    if others := sum(bool(member.lost) for member in status.non_voters):
        console.print(f"{others} members without a vote are lost, too; a removal includes them", highlight=False)
    if status.paused:
        console.print(f"The run is paused: {status.paused}", markup=False, highlight=False)


def lost_voters(status: MeshStatus, names: Sequence[str]) -> dict[str, int]:
    """Return peer id -> generation of the named voters, and of all lost members without a vote: else those might be
    the substitutes. Raises ConfigError for a name that is unknown or reachable."""
    votes = {vote.name: vote for vote in (*status.votes, *status.non_voters)}
    for name in names:
        if name not in votes:
            voters = ", ".join(vote.name for vote in status.votes)
            raise ConfigError(f"{name} is not a voter of view {status.committed_view}. Voters: {voters}.")
        if not votes[name].lost:
            raise ConfigError(f"{name} is reachable and keeps its vote. Only lost voters can be removed.")
    lost = [*(votes[name] for name in names), *(member for member in status.non_voters if member.lost)]
    return {member.peer_id: member.generation for member in lost}


def _confirmed(console: Console) -> bool:
    if not can_ask(console):
        raise ConfigError("Cannot ask for confirmation without a terminal. Use --yes to confirm.")
    return console.input("Remove these voters (y/N)? ").strip().lower().startswith("y")
