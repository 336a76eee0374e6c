"""Decisions of a large run."""

from __future__ import annotations

from dataclasses import replace

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from tests.actors.steps.support.builders import commit_record


def guest(number: int) -> Voter:
    return Voter(f"{number * 7919 % 100_003:064}", 1, f"home-{number}", number % 2)


def large_view(count: int) -> Decision:
    """Its members have all come with tickets."""
    members = tuple(sorted(map(guest, range(count))))
    assignments = {one.peer_id: (one.stage,) for one in members}
    return Decision(1, 1, members, 0, assignments=assignments, tickets={one.name: one.peer_id for one in members})


def commit_after(known: Decision) -> Decision:
    members, slot = known.members, known.slot + 1
    names = [one.name for one in members]
    record = commit_record(
        known.step,
        slot=slot,
        counted={name: [number] for number, name in enumerate(names)},
        hashes=dict.fromkeys(names, "0" * 32),
        sources=names[::-2],
    )
    holders, receipts = tuple(one.peer_id for one in members[1:]), dict.fromkeys(range(len(members)), bytes(64))
    return replace(known, slot=slot, step=known.step + 1, record=record, holders=holders, receipts=receipts)


def change_after(known: Decision) -> Decision:
    """The last member goes, and a newcomer comes."""
    new = guest(len(known.assignments))
    return replace(
        known,
        slot=known.slot + 1,
        view_number=known.view_number + 1,
        members=tuple(sorted((*known.members[:-1], new))),
        assignments={**known.assignments, new.peer_id: (new.stage,)},
        tickets={**known.tickets, new.name: new.peer_id},
        record=None,
        receipts={},
    )


def history(count: int, steps: int) -> list[Decision]:
    """A change of view follows on every second commit."""
    made = [large_view(count)]
    for step in range(steps):
        made.append(commit_after(made[-1]))
        made += [change_after(made[-1])] * (step % 2)
    return made
