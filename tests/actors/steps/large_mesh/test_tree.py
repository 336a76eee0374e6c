"""The tree reaches each member with few links, which stay when members change; one signature covers all parts."""

from __future__ import annotations

import hashlib
from collections import Counter
from itertools import combinations_with_replacement, pairwise

import pytest

from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.large_mesh.hash_tree import HashTree
from actors.steps.large_mesh.tree import Tree


def tree_of(numbers) -> Tree:
    members = [Voter(hashlib.sha256(b"%d" % n).hexdigest(), 1, f"home-{n}", 0) for n in numbers]
    committee = tuple(sorted(member.peer_id for member in members[:9]))
    return Tree(CommittedView(1, tuple(sorted(members)), committee=committee), 10)


def links(tree: Tree, dead=frozenset()) -> set[tuple[str, str]]:
    """Return those between one voter and all members that live."""
    leader, usable = tree.voters[0], lambda peer: peer not in dead
    paths = (tree.path(leader, peer, usable) for peer in tree.view.peers - dead - {leader})
    return {link for path in paths for link in pairwise((leader, *path))}


def most_links(found: set[tuple[str, str]]) -> int:
    return max(Counter(peer for link in found for peer in link).values())


def test_a_thousand_members_are_three_hops_from_a_voter_and_none_has_many_links() -> None:
    tree = tree_of(range(1000))
    assert max(len(tree.path(peer, tree.voters[0], bool)) for peer in tree.view.peers) == 3
    assert most_links(links(tree)) == 8 + 10
    assert most_links(links(tree, frozenset(sorted(tree.view.peers - {*tree.voters})[::2]))) <= 8 + 10


def test_a_death_and_a_join_change_few_links_of_each_member() -> None:
    before, after = links(tree_of(range(1000))), links(tree_of([*range(500), *range(501, 1001)]))
    assert len(after - before) < 120 and most_links(after - before) <= 11


def test_a_later_attempt_takes_other_forwarders() -> None:
    tree = tree_of(range(1000))
    for peer in sorted(tree.view.peers)[::20]:
        assert set(tree.above(peer, bool)).isdisjoint(tree.above(peer, bool, 1))


@pytest.mark.parametrize("count", [1, 2, 5, 8, 11])
def test_each_range_of_leaves_is_proven_by_any_range_around_it(count: int) -> None:
    leaves = [b"%d" % number for number in range(count)]
    whole = HashTree(count, 0, leaves)
    for start, inner, end, stop in combinations_with_replacement(range(count + 1), 4):
        outer = HashTree(count, start, leaves[start:stop], whole.proof(start, stop))
        assert HashTree(count, inner, leaves[inner:end], outer.proof(inner, end)).root == whole.root
    assert HashTree(count, 0, [b"other"], whole.proof(0, 1)).root != whole.root
    with pytest.raises(ValueError, match="does not fit"):
        HashTree(count, 0, leaves[:1], whole.proof(0, 1) + b"x")
