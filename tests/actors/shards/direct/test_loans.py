"""A newcomer pulls a state from all replicas at once, over real sockets and Gloo."""

from __future__ import annotations

import pytest
import torch

from actors.shards.direct import loans
from actors.shards.direct.loans import SHARE, STATE, BorrowedState, LentTensors, lend_state
from sharding.engine.named_state import DividedTensor, StateSlice
from sharding.parallel.pieces import Piece
from tests.actors.shards.direct.test_links import link, start

__all__ = ["start"]
pytestmark = pytest.mark.connected
ROWS = 9
WIDTH = 10
COMMIT = 7
STATE_OF = {name: torch.randn(ROWS, WIDTH) for name in "abcd"}
SLICES = [StateSlice(name, "float32", (ROWS, WIDTH), (0, 0), (ROWS, WIDTH)) for name in STATE_OF]


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(loans, "SMALLEST_PART", 4)
    monkeypatch.setattr(loans, "ASK_AGAIN_S", 0.0)
    monkeypatch.setattr(loans._Source, "note_pull", lambda *_: None)  # so all count as equally fast


class Replica:
    """Its ranks divide each matrix by columns."""

    def __init__(self, start, newcomer, name, ranks=1):
        self.ranks = [start(name) for _ in range(ranks)]
        self.lent = [LentTensors(rank) for rank in self.ranks]
        link(newcomer, *self.ranks)

    def offer(self, kind):
        count = len(self.ranks)
        columns = WIDTH // count
        pieces = [Piece(0, ROWS * columns, rank * columns, columns, WIDTH) for rank in range(count)]
        pieces = pieces if count > 1 else [Piece(0, ROWS * WIDTH)]
        for rank, lent in enumerate(self.lent):
            parts = [STATE_OF[whole.name].chunk(count, 1)[rank].flatten() for whole in SLICES]
            holdings = [DividedTensor(pieces, part.clone) for part in parts]
            lend_state(lent, (kind, COMMIT), zip(SLICES, holdings, strict=True), rank, count)

    def withdraw(self):
        for lent in self.lent:
            lent.withdraw(lent.keys)

    def sent(self, kind, name):
        for rank in self.ranks:
            yield rank.offers.get((kind, COMMIT, name)).sent


def is_whole(found):
    return [torch.equal(values, STATE_OF[whole.name]) for whole, values in found] == [True] * len(SLICES)


def test_each_replica_delivers_a_part_and_the_lender_has_nothing_left_to_copy(start):
    newcomer = start("new")
    ann, bob, cy = (Replica(start, newcomer, name, ranks) for name, ranks in (("ann", 1), ("bob", 2), ("cy", 1)))
    ann.offer(STATE)
    bob.offer(SHARE)
    cy.offer(SHARE)
    state = BorrowedState(newcomer, "ann", COMMIT, 0, ("bob", "cy"))
    assert is_whole(state.read(SLICES))
    assert state.helped == {"bob", "cy"}
    assert sum(bob.sent(SHARE, "a")) == sum(cy.sent(SHARE, "a")) == ROWS * WIDTH // 3
    newcomer.about("ann", 0, (STATE, COMMIT))  # it has taken in all earlier words then
    ann.lent[0].detach(readers=1)
    assert not any(ann.ranks[0].offers.get((STATE, COMMIT, name)) for name in STATE_OF)


@pytest.mark.parametrize("fate", ["updates", "dies"])
def test_a_helper_may_begin_late_and_end_early(start, fate):
    newcomer = start("new")
    ann, bob = (Replica(start, newcomer, name) for name in ("ann", "bob"))
    ann.offer(STATE)
    state = BorrowedState(newcomer, "ann", COMMIT, 0, ("bob",))
    assert is_whole(state.read(SLICES)) and not state.helped
    bob.offer(SHARE)
    assert is_whole(state.read(SLICES)) and state.helped == {"bob"}
    if fate == "updates":
        bob.withdraw()
    else:
        bob.ranks[0].end()
    assert is_whole(state.read(SLICES))
