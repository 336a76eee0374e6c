"""A driver passes commits on in order, and waits only for those that may still come."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from orchestrator.run.monitoring.commit_order import CommitOrder


def passed(rollbacks, places):
    order = CommitOrder(0)
    order.note_rollbacks(rollbacks)
    order.note_rollbacks(())  # from a participant that is behind
    order.add(SimpleNamespace(era=era, step=step) for era, step in reversed(places))
    return [(record.era, record.step) for record in order.due(1.0)]


@pytest.mark.parametrize(
    ("rollbacks", "places"),
    [(((2, 1),), [(0, 0), (0, 1), (1, 1), (1, 2)]), (((2, 1), (1, 0)), [(0, 0), (0, 1), (2, 0)])],
)
def test_the_steps_after_a_rollback_are_not_held_back(rollbacks, places):
    assert passed(rollbacks, places) == places


def test_a_commit_before_the_rollback_is_still_awaited():
    assert passed(((2, 1),), [(0, 0), (1, 1)]) == [(0, 0)]
