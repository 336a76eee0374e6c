"""Heads, changes of rosters, and details: small, and equal to the decision that they stand for."""

from __future__ import annotations

import pickle
import zlib
from dataclasses import replace
from operator import attrgetter, methodcaller

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.messaging.registry import build_registry
from actors.steps.consensus.decision import NO_ROSTER, Decision
from actors.steps.consensus.details import DetailsError, DetailsReader
from actors.steps.consensus.messages import Decided
from actors.steps.consensus.roster import Edit, RosterChange, RosterError
from actors.steps.consensus.thin_decisions import RosterUnknownError, restored, roster_for, thinned
from tests.actors.steps.support.large import change_after, commit_after, large_view

REGISTRY = build_registry()


def sent(decision: Decision, before: Decision, *, details: bool = False) -> bytes:
    change = decision.roster.change_from(before.roster) if decision.record is None else None
    return REGISTRY.encode(Decided(thinned(decision, change, details=details)))


def received(data: bytes, before: Decision) -> Decision:
    head = REGISTRY.decode(data).decision
    return restored(head, roster_for(head, {before.roster.digest: before.roster}.get))


def test_a_thousand_members_get_hardly_more_than_ten() -> None:
    sizes = []
    for first in (large_view(10), large_view(1000)):
        commit = commit_after(first)
        change = change_after(commit)
        sizes.append((len(sent(commit, first)), len(sent(change, commit))))
        assert received(sent(commit, first, details=True), first) == commit
        assert received(sent(change, commit), commit) == change
        short = received(sent(commit, first), first)
        assert (short.digest, short.holders, short.record.loss) == (commit.digest, commit.holders, commit.record.loss)
        assert set(short.record.sources) == set(commit.record.sources) and not short.has_details
        assert short.members is first.members and short.with_details(commit.details) == commit
    assert all(large - small < 270 and large < 1500 for small, large in zip(*sizes, strict=True))


def test_a_driver_gets_a_decision_without_what_was_computed_from_it() -> None:
    commit = commit_after(large_view(4))
    plain, digest = pickle.dumps(commit), commit.digest
    assert commit.view.digest and len(pickle.dumps(commit)) < 1.5 * len(plain)
    assert pickle.loads(pickle.dumps(commit)).digest == digest


def test_a_view_that_follows_on_another_equals_one_that_is_computed_anew() -> None:
    first = large_view(20)
    assert first.is_plausible(2)
    change = change_after(change_after(first))
    change = replace(change, members=(replace(change.members[0], generation=2, stage=1), *change.members[1:]))
    taken = received(sent(change, first), first)
    gone, come = taken.follow_view(first)
    assert ({*gone}, {*come}) == ({*first.members} - {*change.members}, {*change.members} - {*first.members})
    assert taken.roster.each("members", "stage") == tuple(one.stage for one in change.members)
    for look in (attrgetter("digest", "peers"), methodcaller("replicas", 0), methodcaller("replicas", 1)):
        assert look(taken.view) == look(change.view)


def test_the_digest_covers_every_part() -> None:
    commit = commit_after(large_view(4))
    short, record = commit.without_details(), commit.record
    changed = [
        replace(commit, receipts={}),
        replace(commit, record=replace(record, counted={})),
        replace(commit, record=replace(record, sources=record.sources[::-1])),
        replace(commit, holders=commit.holders[::-1]),
        replace(commit, holders=(*commit.holders, "z")),
        replace(commit, tickets={}),
        replace(commit, signed_whole=True),
        replace(short, receipts=commit.receipts),
        replace(short, record=record),
    ]
    assert replace(short).digest == commit.digest
    assert len({commit.digest, *(one.digest for one in changed)}) == len(changed) + 1


ROSTERS = st.fixed_dictionaries(
    {
        "spares": st.lists(st.sampled_from("abcd"), max_size=6).map(tuple),
        "assignments": st.dictionaries(st.sampled_from(["a", "b", "ab"]), st.tuples(st.integers(0, 2))),
    }
).map(lambda values: NO_ROSTER.with_values(NO_ROSTER.values | values))


@settings(max_examples=60, deadline=None)
@given(ROSTERS, ROSTERS)
def test_any_roster_is_reached_by_a_change_or_by_its_bytes(before, after) -> None:
    for found in (before.changed(after.change_from(before)), NO_ROSTER.read(after.data())):
        assert (found.values, found.digest, found.nbytes) == (after.values, after.digest, len(after.data()))


@pytest.mark.parametrize(
    "edits",
    [
        {"step": Edit()},
        {"members": Edit((9,))},
        {"members": Edit((-1,))},
        {"members": Edit(added={0: b"\xc1"})},
        {"spares": Edit(added={0: b"\xd9\x01a"})},
        {"tickets": Edit(added={4: b"\x92\xa1a\xa1b"})},
        {"tickets": Edit(added={1: b"\x92\xa6home-0\xa1b"})},
    ],
    ids=["no field", "no place", "negative", "no entry", "encoded otherwise", "out of order", "key twice"],
)
def test_a_change_that_no_roster_would_give_is_refused(edits) -> None:
    with pytest.raises(RosterError):
        large_view(4).roster.changed(RosterChange(b"", edits))


def test_parts_that_the_head_does_not_name_are_refused() -> None:
    first = large_view(4)
    commit, change = commit_after(first), change_after(first)
    other = thinned(replace(commit, receipts={}), details=True).thin.details
    with pytest.raises(ValueError, match="not those that its head names"):
        restored(replace(commit.head, thin=replace(commit.head.thin, details=other)), first.roster)
    wrong = thinned(change, replace(change, tickets={}).roster.change_from(first.roster), details=False)
    with pytest.raises(RosterError, match="another roster"):
        roster_for(wrong, {first.roster.digest: first.roster}.get)
    with pytest.raises(RosterUnknownError):
        roster_for(change.head, {first.roster.digest: first.roster}.get)
    with pytest.raises(DetailsError):
        DetailsReader().read(zlib.compress(b"\xc6\x01\0\0\0" + bytes(1 << 24)))
