"""The committed view: the members of the next slot, and which of them vote.

Every decision names the view that decides the following slot, so only a decision of one view can lead to the next.
Paxos asks the view who may vote, how large a quorum is, and who owns a ballot and so may lead. A *generation* numbers a
participant's acceptor state: a participant that has lost that state counts as a new voter.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from operator import attrgetter

from actors.steps.consensus.digests import canonical, canonical_tuple, digest_of
from actors.steps.consensus.schema import ADDED

# Among more than `MANY_MEMBERS`, a leader stays for `LONG_TURN` slots, because it has to connect to all members first.
# With a longer turn, a slow leader would cost more steps in a row.
MANY_MEMBERS = 32
LONG_TURN = 16

FEWEST_VOTERS = 3
"""The fewest voters of a committee, so that one can be lost."""


def quorum_of(voters: int, liars: int) -> int:
    """Return how many of the voters must agree, so that two quorums share an honest one."""
    return (voters + liars) // 2 + 1


@dataclass(frozen=True, order=True)
class Voter:
    """One generation of one participant: all processes that share an acceptor state."""

    peer_id: str
    """Hex of its Ed25519 public key."""
    generation: int
    """Higher than those of earlier generations; 0 in view 0, in which generations are not known yet."""
    name: str
    stage: int
    since: int = field(default=0, metadata=ADDED)
    """Number of the view that has admitted it; 0 for founders, and if all members of that view voted."""

    @cached_property
    def canonical(self) -> bytes:
        """This voter's part of a view's digest. It is cached, as most members stay when the view changes."""
        return canonical(self)


NO_VOTER = Voter("", -1, "nobody", -1)


@dataclass(frozen=True)
class CommittedView:
    """A numbered membership.

    Who votes, and how many must agree, depends on the situation:

    - In a small run, all members vote, and a quorum is a majority.
    - In a larger run, only the `committee` votes.
    - If the run tolerates Byzantine voters (`liars`), a quorum is larger, so that two quorums share an honest voter.
    - If the owner has `removed` voters that are lost for good, the quorum is counted without them. If too few of a
      committee remain, other members vote as *substitutes*.
    - View 0 has the founders, whose generations are not known yet. So its only decision needs all its voters.
    """

    number: int
    members: tuple[Voter, ...]
    """Ordered by peer id."""
    removed: frozenset[str] = frozenset()
    """Members whose votes the run's owner has removed, as they are permanently lost."""
    liars: int = 0
    """Voters that may lie."""
    committee: tuple[str, ...] = ()
    """Peer ids of the members that vote, in their order; empty if all do."""
    leader: str = ""
    """The voter that owns ballot 0; empty if the voters take turns."""
    groups: Callable[[], Mapping[str, str]] = field(default=dict, compare=False, repr=False)
    """Returns peer id -> group, for the peers that are in one. Only the choice of substitutes needs it."""
    contributors: Callable[[], frozenset[str]] = field(default=frozenset, compare=False, repr=False)
    """Returns an open run's contributors, which never vote, not even as substitutes."""

    @staticmethod
    def first(voters: Iterable[Voter]) -> CommittedView:
        """Return view 0. Raises ValueError when two members share an identity or a name."""
        members = tuple(sorted(voters))
        for attribute in ("peer_id", "name"):
            values = Counter(getattr(member, attribute) for member in members)
            twice = sorted(value for value, times in values.items() if times > 1)
            if twice:
                raise ValueError(f"two participants have the same {attribute} {twice[0]!r}: give each its own")
        return CommittedView(0, members)

    @cached_property
    def digest(self) -> bytes:
        """The hash of number, members and committee, which represents the view in signatures."""
        parts = [canonical(self.number), canonical_tuple(self._canonical)]
        return digest_of(canonical_tuple([*parts, canonical(self.committee)] if self.committee else parts))

    @cached_property
    def _canonical(self) -> list[bytes]:
        return [member.canonical for member in self.members]

    def follow(self, before: CommittedView, gone: Sequence[Voter], come: Sequence[Voter]) -> None:
        """Fill this view's cached lookup tables by editing those of an earlier view, instead of rebuilding them.

        `gone` and `come` are the members that have left and joined since `before`.
        """
        by_id = before._by_id.copy()
        by_stage = before._by_stage.copy()
        listed = before._canonical.copy()
        for member in reversed(gone):
            del by_id[member.peer_id], listed[_place(before.members, member.peer_id)]
            replicas = by_stage[member.stage]
            place = _place(replicas, member.peer_id)
            by_stage[member.stage] = replicas[:place] + replicas[place + 1 :]
        for member in come:
            by_id[member.peer_id] = member
            listed.insert(_place(self.members, member.peer_id), member.canonical)
            replicas = by_stage.get(member.stage, ())
            place = _place(replicas, member.peer_id)
            by_stage[member.stage] = (*replicas[:place], member, *replicas[place:])
        vars(self).update(_by_id=by_id, _by_stage=by_stage, _canonical=listed)

    @cached_property
    def voting(self) -> tuple[Voter, ...]:
        """The members that vote, ordered by peer id; with those that the owner has removed, and their substitutes."""
        if not self.committee:
            return self.members
        seated = [self._by_id[peer] for peer in self.committee if peer in self._by_id]
        remaining = sum(voter.peer_id not in self.removed for voter in seated)
        needed = 3 * self.liars + 1
        if not self.removed or remaining >= needed:
            return tuple(seated)
        return tuple(sorted(seated + self._substitutes()[: max(needed, FEWEST_VOTERS) - remaining]))

    def _substitutes(self) -> list[Voter]:
        """Return the members that stand in if the owner has removed too many of the committee, the best first.

        The groups take turns, and each offers its longest-staying member first. A further removal moves nobody back in
        this order, so a substitute that has voted stays a substitute.
        """
        ineligible = self.removed.union(self.committee, self.contributors())
        ranked_in_group = Counter[str]()
        ranked = []
        groups = self.groups()
        eligible = (member for member in self.members if member.peer_id not in ineligible)
        for member in sorted(eligible, key=lambda member: member.since):
            group = groups.get(member.peer_id, member.peer_id)
            ranked.append((ranked_in_group[group], member.since, member))
            ranked_in_group[group] += 1
        return [member for _, _, member in sorted(ranked)]

    @cached_property
    def peers(self) -> frozenset[str]:
        """Peer ids of all members."""
        return frozenset(self._by_id)

    @cached_property
    def _with_vote(self) -> frozenset[str]:
        return frozenset(voter.peer_id for voter in self.voting) - self.removed

    def has_vote(self, peer_id: str) -> bool:
        """Whether a member is among the voters, in whichever generation."""
        return peer_id in self._with_vote

    def is_outside_committee(self, peer_id: str) -> bool:
        """Whether the view has a committee, in which a peer has no vote."""
        return bool(self.committee) and peer_id not in self._with_vote

    @cached_property
    def _by_id(self) -> dict[str, Voter]:
        return {member.peer_id: member for member in self.members}

    @cached_property
    def quorum(self) -> int:
        """Number of voters that must agree on a decision."""
        return len(self.voting) if self.number == 0 else quorum_of(self.voters, self.tolerated)

    @cached_property
    def tolerated(self) -> int:
        """The number of Byzantine voters that this view survives: `liars`, or 0 with 3 * `liars` voters or fewer."""
        return self.liars if self.voters > 3 * self.liars else 0

    @property
    def voters(self) -> int:
        """Number of voters."""
        return len(self._with_vote)

    def member(self, peer_id: str) -> Voter | None:
        """Return a member by its peer id, None if it is not in the view."""
        return self._by_id.get(peer_id)

    def is_voter(self, peer_id: str, generation: int) -> bool:
        """Whether this generation of a participant may vote."""
        return self.has_vote(peer_id) and self.is_admitted(peer_id, generation)

    def is_admitted(self, peer_id: str, generation: int) -> bool:
        """Whether this generation of a participant is a member, with or without a vote."""
        member = self._by_id.get(peer_id)
        if member is None or peer_id in self.removed:
            return False
        return member.generation == generation or self.number == 0

    def replicas(self, stage: int) -> tuple[Voter, ...]:
        """Members that serve `stage`, ordered by peer id."""
        return self._by_stage.get(stage, ())

    @cached_property
    def _by_stage(self) -> dict[int, tuple[Voter, ...]]:
        by_stage: dict[int, list[Voter]] = {}
        for member in self.members:
            by_stage.setdefault(member.stage, []).append(member)
        return {stage: tuple(replicas) for stage, replicas in by_stage.items()}

    def route_indices(self, route: Sequence[str]) -> tuple[int, ...]:
        """Return a route as indices of members, which are shorter to send; -1 for a peer that is not a member."""
        return tuple(self._number.get(peer_id, -1) for peer_id in route)

    def route(self, places: Sequence[int]) -> tuple[str, ...]:
        """Return the route that these indices stand for; an empty string for an index of no member."""
        members = self.members
        return tuple(members[place].peer_id if 0 <= place < len(members) else "" for place in places)

    @cached_property
    def _number(self) -> dict[str, int]:
        return {member.peer_id: number for number, member in enumerate(self.members)}

    @cached_property
    def _seats(self) -> dict[str, int]:
        """Peer id -> index in `members`, for the members that may own ballot 0."""
        return {peer: _place(self.members, peer) for peer in (self.leader, *self.committee) if peer in self._by_id}

    def ballot_owner(self, slot: int, ballot: int) -> Voter:
        """Return the member that may lead with this ballot, if it votes.

        Ballot 0 belongs to `leader`. If that is empty, voters take turns of one slot, or of `LONG_TURN`. Higher ballots
        go round all members, so that no ballot changes its owner when substitutes begin to vote. With members A, B and
        C, who all vote, the ballots 0, 1 and 2 of slot 4 belong to B, C and A.
        """
        turn = slot // LONG_TURN if len(self.members) > MANY_MEMBERS else slot
        if self.committee:
            turn = self._seats.get(self.leader or self.committee[turn % len(self.committee)], 0)
        return self.members[(turn + ballot) % len(self.members)] if self.members else NO_VOTER

    def turns(self, ballot: int) -> int:
        """Return about how many voters have had a ballot before this one."""
        return ballot * len(self.committee) // len(self.members) if self.committee else ballot


def _place(members: Sequence[Voter], peer_id: str) -> int:
    return bisect_left(members, peer_id, key=attrgetter("peer_id"))


Route = tuple[str, ...]
"""Peer ids, one for each stage from stage 0; an empty string if none is chosen."""
