"""Builds a run's *genesis*: the record of its first participants and shared settings.

The run's *owner*, who holds its key, signs the list of these participants. They are the first voters, so every later
decision can be checked back to that signature. `launcher.py` calls this before the participants start.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from actors.membership.view import Member
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.committee import founding_text
from actors.transport.security.identity import Owner
from orchestrator.config.loading import shared_values
from orchestrator.config.run_config import RunConfig
from orchestrator.telemetry.records.genesis import Genesis


def voters_of(members: Iterable[Member]) -> tuple[Voter, ...]:
    """Return the participants with which a run begins, as its first view has them."""
    return tuple(Voter(member.peer_id, 0, member.name, member.stage) for member in members)


def founding_signature(run_id: str, owner: Owner, members: Iterable[Member]) -> str:
    """Return the owner's signature of the participants with which a run begins, in hex."""
    return owner.sign(founding_text(run_id, voters_of(members))).hex()


def genesis_of(config: RunConfig, members: Sequence[Member], authority: bytes, signature: str) -> Genesis | None:
    """Return how a run begins; without participants if this site joins it, and None if it knows no owner either.

    Args:
        config: of the run.
        members: its first participants.
        authority: certificate of the run's owner, PEM.
        signature: `founding_signature`.
    """
    if not signature:
        return Genesis(config.run_id, (), authority.decode(), "", shared_values(config)) if authority else None
    return Genesis(config.run_id, voters_of(members), authority.decode(), signature, shared_values(config))
