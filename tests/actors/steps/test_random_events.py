"""Random events break no part, and no vote is sent before it is on disk."""

from __future__ import annotations

import random

import pytest

from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.messages import Accepted, Promise
from actors.steps.shared import effects
from tests.actors.steps.support.builders import Desk, commit_of, decision_of
from tests.actors.steps.support.random_events import MEMBERS, happen

RUNS, EVENTS = 150, 60


def run(seed: int) -> Desk:
    """One participant after random events; it leads, follows or has no vote."""
    rng = random.Random(seed)
    newest = rng.choice([commit_of, decision_of])(MEMBERS, slot=rng.choice([3, 5, 6, 7]))
    saving = {"checkpoint_interval": rng.choice([0, 1]), "snapshot_interval": rng.choice([0, 1])}
    desk = Desk(
        rng.choice("aabcx"), newest, stage=0, works=rng.random() < 0.5, held=rng.choice([None, -1, 2]), **saving
    )
    desk.applies, desk.exports = rng.random() < 0.7, rng.random() < 0.7
    for _ in range(EVENTS):
        happen(rng, desk)
    return desk


def check_votes(done: list[effects.Effect], saved: AcceptorState | None) -> AcceptorState | None:
    """Assert that each vote among these effects is saved before it is sent; return the state on disk afterwards."""
    for effect in done:
        match effect:
            case effects.SaveAcceptorState(state):
                saved = state
            case effects.Send(_, Promise(slot, ballot)) if ballot > 0:  # ballot 0 binds no one
                assert saved is not None and saved.slot == slot and saved.promised >= ballot
            case effects.Send(_, Accepted(slot, ballot)):
                assert saved is not None and saved.slot == slot
                assert saved.accepted is not None and saved.accepted.ballot >= ballot
    return saved


@pytest.mark.slow
def test_random_events_break_no_part_and_each_vote_is_saved_before_it_is_sent() -> None:
    phases, votes = set(), 0
    for seed in range(RUNS):
        desk, saved = run(seed), None
        for done in desk.performed:
            saved = check_votes(done, saved)
            votes += any(isinstance(effect, effects.SaveAcceptorState) for effect in done)
        phases.add(desk.core.leader_phase)
    assert len(phases) == 5 and votes > RUNS
