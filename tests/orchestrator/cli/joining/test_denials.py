"""Joins that reach the run, and that the run denies. `tests/integration/test_revoked.py` has revoked tickets."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.membership_messages import RequestDenied
from tests.actors.steps.recovery.test_stage_changes import ALONE
from tests.actors.steps.recovery.test_view_change import Table
from tests.actors.steps.support.builders import enlist_of, sent


@pytest.mark.parametrize(
    ("decided", "memory", "cause", "remedy"),
    [
        ({"tickets": {"ticket": "a"}}, 0, "has used this ticket", "Ask the run's owner"),
        ({}, 1, "no stage fits into your memory", "Use a larger machine"),
    ],
)
def test_the_newcomer_learns_cause_and_remedy(decided: dict[str, Any], memory: int, cause: str, remedy: str) -> None:
    table = Table(ALONE | decided, stage_bytes=(100, 200))
    table.context.peers.tickets = {"z": "ticket"}
    table.waiting.receive("z", enlist_of("z", memory=memory))
    table.waiting.deny("z", table.change().denied["z"])
    ((_, denial),) = sent(table.context.out, RequestDenied)
    assert cause in denial.reason and remedy in denial.reason
