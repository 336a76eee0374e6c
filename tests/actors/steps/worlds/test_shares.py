"""Trainings of several runs: no key or group is sent, or given keys for, more than its share."""

from __future__ import annotations

from collections import Counter

import pytest

from actors.steps.consensus.decision import Decision
from actors.steps.recovery.holding_record import HoldingRecord
from tests.effort import by_effort
from tests.worlds.seeds import many
from tests.worlds.shares.seeds import one
from tests.worlds.shares.world import Training
from tests.worlds.trace import Violation

REACHED = (
    *("a move", "a rollback", "a commit after a resume", "a resume on another layout"),
    *("a state", "an average", "frozen weights", "a trustee's keys", "a trustee's refusal"),
)
HOLES = {
    "groups are not counted": ([(Decision, "group_by_peer", {})], 0),
    "a resume forgets": ([(Training, "held_before", lambda self, resumed: ())], 0),
    "assignments after the checkpoint are not marked": ([(HoldingRecord, "_write", lambda self: None)], 0),
    "states go to all": ([("actors.steps.recovery.provider.may_hold", lambda *given: True)], 0),
    "frozen weights go to all": ([("actors.steps.recovery.weight_transfer.may_receive", lambda *given: True)], 0),
    "voters do not look at certificates": (
        [("actors.steps.member.proposal_check.ProposalCheck.error", lambda *given: "")],
        12,
    ),
    "trustees do not count": ([("orchestrator.trustees.rules.refusal", lambda *given: "")], 1),
}
"""What is replaced, and a seed that shows it."""


def test_nobody_gets_more_than_its_share() -> None:
    seeds = range(by_effort(quick=8, usual=8, long=1000))
    reached, broken = many(one, seeds, 2) if len(seeds) > 8 else (sum(map(one, seeds), Counter()), [])
    assert broken == []
    assert [what for what in REACHED if not reached[what]] == []


@pytest.mark.slow
@pytest.mark.parametrize("hole", HOLES)
def test_a_planted_hole_is_found(hole: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other seeds are tried if a change of the protocol has made this one miss it."""
    patches, first = HOLES[hole]
    for patch in patches:
        monkeypatch.setattr(*patch)
    with pytest.raises(Violation, match=r"of the model, after|more than its share|without an assignment"):
        for seed in range(first, first + 100):
            one(seed)
