"""Chooses the committee: the members that vote in a run that is too large for all to vote.

The functions are pure, so each voter can repeat the leader's choice to check it. A *seat* is a place on the committee,
and a *group* is a set of members under one control, such as one person's machines. The rules are:

1. No group gets enough seats to block a decision. If the run tolerates `liars` Byzantine voters, no group gets more
   seats than that, as long as other groups can fill the rest.
2. If there are too few groups for that, members that the owner has invited itself fill the committee. If they do not
   suffice either, the committee is smaller.
3. Within these limits voters keep their seats, so a change never replaces a living voter by an unknown dead one.
4. A free seat goes to the stage with the fewest, and there to the member that has stayed longest.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, islice, zip_longest

from actors.steps.consensus.committed_view import FEWEST_VOTERS, CommittedView, Voter, quorum_of

COMMITTEE_SIZE = 9
"""Four of nine voters can be lost at once. More seats cost each member more signatures to check in every step."""


def seats(size: int, liars: int) -> int:
    """Return the seats of a committee: more than `size` if this many cannot tolerate the liars."""
    return size if size > 3 * liars else 3 * liars + 3


def with_founding_committee(first: CommittedView, liars: int) -> CommittedView:
    """Return view 0 with the committee that signs the first decision, taken from the stages in turn.

    The choice depends only on what the run's owner has signed.
    """
    count = seats(COMMITTEE_SIZE, liars)
    if len(first.members) <= count:
        return first
    stages = [first.replicas(stage) for stage in sorted({member.stage for member in first.members})]
    in_turn = filter(None, chain.from_iterable(zip_longest(*stages)))
    return replace(first, committee=tuple(sorted(member.peer_id for member in islice(in_turn, count))))


def choose_committee(
    members: Sequence[Voter],
    seated: Collection[str],
    groups: Mapping[str, str],
    guests: Collection[str],
    size: int,
    liars: int,
) -> tuple[str, ...]:
    """Return the peer ids of the voters, in their order; none if all members vote.

    Args:
        members: of the view.
        seated: those that have voted until now.
        groups: peer id -> its group, unless it is alone.
        guests: those that have come with a ticket.
        size: see `seats`.
        liars: voters that may lie.
    """
    most = seats(size, liars)
    if len(members) <= most:
        return ()
    group_of = {member.peer_id: groups.get(member.peer_id, member.peer_id) for member in members}
    sizes = Counter(group_of.values())
    invited = sizes.keys() - {group for peer, group in group_of.items() if peer in guests}
    count = most
    limit = most
    unlimited = set[str]()
    # First find the best size and limit for each group that the members can fill.
    for option_count, option_limit, exempt in _limits(most, liars, invited):
        fillable = sum(keys if group in exempt else min(keys, option_limit) for group, keys in sizes.items())
        if fillable >= option_count:
            count, limit, unlimited = option_count, option_limit, exempt
            break
    else:  # no option keeps a single group from deciding alone, so the seats are shared evenly
        limit = 1
        unlimited = set(sizes)

    by_group = Counter[str]()
    by_stage = Counter[int]()
    candidates = list(members)

    def rank(member: Voter) -> tuple[int, bool, int, int, int, str]:
        """Return a candidate's sort key. The lowest gets the next seat, by the rules in the module's docstring."""
        peer = member.peer_id
        held = by_group[group_of[peer]]
        return max(0, held + 1 - limit), peer not in seated, by_stage[member.stage], member.since, held, peer

    # Then give out the seats one by one.
    chosen: list[str] = []
    while len(chosen) < count:
        best = min(candidates, key=rank)
        group = group_of[best.peer_id]
        chosen.append(best.peer_id)
        by_group[group] += 1
        by_stage[best.stage] += 1
        is_full = by_group[group] >= limit and group not in unlimited
        candidates = [
            member
            for member in candidates
            if member is not best and not (is_full and group_of[member.peer_id] == group)
        ]
    return tuple(sorted(chosen))


def _limits(most: int, liars: int, invited: set[str]) -> Iterator[tuple[int, int, set[str]]]:
    """Yield options, the best first: (seats in all, most seats of one group, groups exempt from that limit)."""
    counts = range(most, max(FEWEST_VOTERS, 3 * liars + 1) - 1, -1)
    for count in counts:
        # The most seats that a group can hold while the other voters still form a quorum.
        harmless = count - quorum_of(count, liars)
        for unlimited in (set[str](), invited):
            for limit in range(liars or harmless, harmless + 1):
                yield count, limit, unlimited
    for count in counts:  # a group can block decisions, but not make them
        yield count, quorum_of(count, liars) - 1, invited


def founding_text(run_id: str, members: Iterable[Voter]) -> bytes:
    """Return what the owner signs: the participants with which a run begins."""
    lines = [f"{voter.peer_id} {voter.stage} {voter.name}" for voter in CommittedView.first(members).members]
    return "\n".join(["tessera/members/1", run_id, *lines]).encode()
