"""A run that only serves has no store of its own, and still leaves a record of what its guests have held."""

from __future__ import annotations

import pytest

from actors.steps.recovery.holding_record import HoldingRecord
from actors.steps.shared.effects import RecordHoldings
from tests.actors.steps.support.parts import context


@pytest.mark.parametrize(
    ("me", "guests", "writes"), [("s0a", ["s1b"], True), ("s1b", ["s1b"], False), ("s0a", [], False)]
)
def test_founders_that_serve_a_checkpoint_with_guests_record_the_holdings(me: str, guests: list, writes: bool) -> None:
    decided = {"tickets": {f"ticket of {guest}": guest for guest in guests}}
    one = context(me, decided=decided, trains=False, resumed_timeline=0, checkpoint_interval=0)
    HoldingRecord(one).stores_changed()
    assert any(isinstance(effect, RecordHoldings) for effect in one.out) == writes
