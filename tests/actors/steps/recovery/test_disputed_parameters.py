"""To which commit a run returns when replicas have different parameters and no majority."""

from __future__ import annotations

import pytest

from actors.steps.recovery.rollback import agreed_rollback
from tests.actors.steps.support.builders import context_of, decision_of, prepared_of, voters

SNAPSHOTS = (10, 20, 30, 38)


@pytest.mark.parametrize(
    ("liars", "rollbacks", "commit"),
    [
        (0, (), 38),
        (0, ((40, 38),), 30),
        (0, ((40, 38), (40, 30)), 20),
        (0, ((39, 20),), 38),
        (0, ((40, 10),), None),
        (1, ((20, 20),), 10),
        (1, ((19, 10),), 38),
    ],
)
def test_each_attempt_in_the_same_dispute_goes_back_further(
    liars: int, rollbacks: tuple[tuple[int, int], ...], commit: int | None
) -> None:
    """The dispute is in step 40. With a liar, the last ten intervals of two commits belong to it."""
    decision = decision_of(voters(a=0, b=0, c=1, d=1), step=40, liars=liars, rollbacks=rollbacks)
    reports = {peer: prepared_of((), snapshots=SNAPSHOTS) for peer in "abcd"}
    found = agreed_rollback(context_of(decision, snapshot_interval=2), reports)
    assert (found.step if found else None) == commit
