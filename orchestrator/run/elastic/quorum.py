"""Decides which voters a driver removes, so that a run which has lost its quorum goes on with the others. Pure.

`Recovery` calls `QuorumRepair` at each poll. A participant that the driver has started holds a *lease* from Ray's head,
and takes no part in steps without it. A *guest* is a member that has joined with a ticket instead. A member is *lost*
if its peers cannot reach it, *missed* if the driver cannot either, *dead* if it is gone for good, and *fenced* once its
lease has ended, too.

Lost voters may be alive and merely cut off. Without guests (`_given_up`), removing any number of them is still safe:
Ray's head lets only one side decide (`actors/steps/member/tie_break.py`). So the driver only weighs waiting against
removing.

A guest cannot reach the head, so a view with guests needs the stricter rules of Paxos (`_among_guests`):

- Lost voters that are no quorum, such as 2 of 4, are removed once they are fenced. Every decision has a vote among the
  remaining voters, so none is forgotten.
- A single lost voter can be removed even while it lives, since each quorum with it overlaps each quorum without it, as
  in Raft's changes of a single server.
- Lost voters that are a quorum, such as 3 of 4, may have trained on by themselves. Then only a restart helps.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from actors.interface.status import MeshStatus, VoteStatus
from actors.run_events.nodes import GoingOnWithout
from orchestrator.run.elastic.observation import Action, ParticipantState, RemoveVoters

SILENT_S = 0.5
"""A voter that its peers have lost is not waited for once it owes the driver an answer for this long."""
NEEDED_SILENT_S = 5.0
"""Replaces `SILENT_S` if the others lack a stage without the voter. Its process may only restart, and going on would
repeat steps."""
SPLIT_S = 15.0
"""After this time without a quorum, a side that has all stages goes on, even if the others answer the driver."""
REPEAT_S = 1.0
"""The time after which a removal is sent again. A voter refuses it until it has noticed the loss itself."""


@dataclass(frozen=True)
class Losses:
    """What a driver knows of its participants, each by its name."""

    living: Mapping[str, ParticipantState]
    dead: frozenset[str]
    fenced: frozenset[str]
    """The dead whose leases have ended."""
    holders: Mapping[str, int]
    """The stage of each living participant that has had its state."""


class QuorumRepair:
    """Follows one launch of a run with this many stages. `has_attached`: an earlier driver has launched it."""

    def __init__(self, stages: int, *, has_attached: bool) -> None:
        self._stages = stages
        self._first_commit: int | None = None
        self._has_seen_step = not has_attached
        """Whether this driver has launched the run or seen a step. Until then, an earlier driver may have removed other
        voters, and the members that it kept may train on unseen."""
        self._lacking_since = math.inf
        self._removal: RemoveVoters | None = None
        self._sent_at = -math.inf

    def handle(self, now: float, status: MeshStatus, losses: Losses) -> Iterator[Action]:
        """Yield the removal that is due. `status` is of the newest view."""
        if self._first_commit is None:
            self._first_commit = status.commit
        self._has_seen_step |= status.commit > self._first_commit
        if not lacks_quorum(status):
            self._lacking_since = math.inf
            return
        self._lacking_since = min(self._lacking_since, now)
        members = self._among_guests(status, losses) if has_guests(status) else self._given_up(now, status, losses)
        if not members:
            return
        removal = RemoveVoters(status.committed_view, {member.peer_id: member.generation for member in members})
        if removal != self._removal:
            yield GoingOnWithout(tuple(member.name for member in members))
        elif now - self._sent_at < REPEAT_S:
            return
        self._removal = removal
        self._sent_at = now
        yield removal

    def why_hopeless(self, status: MeshStatus, losses: Losses) -> str:
        """Return why no removal can restore the quorum; empty if one may."""
        if all(member.name in losses.dead for member in (*status.votes, *status.non_voters)):
            return "No participant with the newest state is left"
        lost = _lost(status.votes)
        dead = [vote for vote in lost if vote.name in losses.dead]
        if not has_guests(status) or len(status.votes) - len(dead) >= status.quorum:
            return ""
        if len(dead) >= status.quorum or (dead == lost and not self._is_minority(status, lost)):
            return f"The run has lost {len(dead)} of its {len(status.votes)} participants"
        return ""

    def _given_up(self, now: float, status: MeshStatus, losses: Losses) -> list[VoteStatus]:
        """Return the members to remove from a view without guests; none while it is better to wait."""
        members = (*status.votes, *status.non_voters)
        lost = _lost(members)
        if len(lost) == len(members):
            return []
        are_needed = not self._has_all_stages(losses, without=lost)
        if not are_needed and now - self._lacking_since >= SPLIT_S:
            return lost
        silent_s = NEEDED_SILENT_S if are_needed else SILENT_S
        missed = [member for member in lost if _is_missed(member.name, losses, silent_s)]
        # Lost members without a vote go too, or they would stand in for the voters.
        return missed if all(vote in missed for vote in _lost(status.votes)) else []

    def _has_all_stages(self, losses: Losses, without: Sequence[VoteStatus]) -> bool:
        gone = {member.name for member in without}
        return len({stage for name, stage in losses.holders.items() if name not in gone}) == self._stages

    def _among_guests(self, status: MeshStatus, losses: Losses) -> list[VoteStatus]:
        """Return the members to remove from a view with guests; none unless the rules of Paxos above allow it."""
        lost = _lost(status.votes)
        if not self._is_minority(status, lost):
            return []
        if len(lost) == 1 and _is_missed(lost[0].name, losses, SILENT_S):
            is_dispensable = lost[0].name in losses.dead or self._has_all_stages(losses, without=lost)
            return lost if is_dispensable else []
        if all(vote.name in losses.fenced for vote in lost):
            return [*lost, *(member for member in status.non_voters if member.name in losses.dead)]
        return []

    def _is_minority(self, status: MeshStatus, lost: Sequence[VoteStatus]) -> bool:
        """Whether the lost voters are no quorum, and no other removal can be at work."""
        if len(lost) >= status.quorum or status.has_removed_voters or not self._has_seen_step:
            return False
        earlier = self._removal
        if earlier is None or earlier.view != status.committed_view:
            return True
        # Within one view, only a removal of the same voters may be repeated.
        return {vote.peer_id for vote in lost} == earlier.voters.keys() & {vote.peer_id for vote in status.votes}


def lacks_quorum(status: MeshStatus) -> bool:
    """Whether the participant that has described the run reaches too few voters."""
    return len(status.votes) - len(_lost(status.votes)) < status.quorum


def _lost(members: Sequence[VoteStatus]) -> list[VoteStatus]:
    return [member for member in members if member.lost]


def has_guests(status: MeshStatus) -> bool:
    """Whether a member has come with a ticket."""
    return any(member.is_guest for member in (*status.votes, *status.non_voters))


def _is_missed(name: str, losses: Losses, silent_s: float) -> bool:
    """Whether the driver has lost a participant, too."""
    if (state := losses.living.get(name)) is None:
        return name in losses.dead
    return state.is_node_off or state.silent_s >= silent_s
