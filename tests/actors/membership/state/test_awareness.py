"""The local health score: a member that misses answers lengthens its own timeouts first."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.membership.state.context import Awareness
from actors.membership.state.events import Hint, LinkBroken, Tick
from actors.membership.state.messages import Ack, Ping, PingRequest
from tests.actors.membership.support.helpers import LAN
from tests.actors.membership.support.solo import Solo


@pytest.mark.parametrize(
    ("events", "score"),
    [
        ([], 0),
        (["improve"], 0),
        (["worsen"], 1),
        (["worsen", "worsen", "improve"], 1),
        ([3], 3),
        ([3, "improve", "improve", "improve", "improve"], 0),
        ([3, 2], 5),
        ([7, 3], 8),  # the bound
        (["worsen"] * 20, 8),
        ([20, "improve"], 7),
    ],
    ids=str,
)
def test_the_score_stays_between_zero_and_its_maximum(events: list[str | int], score: int) -> None:
    awareness = Awareness(8)
    for event in events:
        if isinstance(event, int):
            awareness.worsen(event)
        else:
            getattr(awareness, event)()
    assert awareness.score == score
    assert awareness.timeout_factor == 1 + score


@settings(deadline=None)
@given(st.lists(st.one_of(st.none(), st.integers(1, 5)), max_size=60), st.integers(1, 10))
def test_any_sequence_of_events_keeps_the_score_in_bounds(events: list[int | None], highest: int) -> None:
    awareness = Awareness(highest)
    for by in events:
        if by is None:
            awareness.improve()
        else:
            awareness.worsen(by)
        assert 0 <= awareness.score <= highest


# --- what changes the score of a member ---------------------------------------------------------------------------


def test_each_silent_helper_worsens_the_score() -> None:
    """Three helpers were asked and one sent a nack, so two answers are missing."""
    solo = Solo(4)
    solo.silent = {2, 3, 4}
    solo.give(LinkBroken(solo.peer(4)))
    solo.run(LAN.probe_timeout_s)
    assert solo.core.health == 2


def test_helpers_that_send_a_nack_do_not_change_the_score() -> None:
    solo = Solo(4)
    solo.silent = {4}
    solo.give(LinkBroken(solo.peer(4)))
    solo.run(LAN.probe_timeout_s)
    assert solo.when("suspect", 4)
    assert solo.core.health == 0


def test_an_ack_improves_the_score_and_a_suspicion_worsens_it() -> None:
    solo = Solo(4)
    solo.tell(solo.suspect(of=0, by=2))
    assert solo.core.health == 1
    solo.give(Hint(solo.peer(3), "asked by the test"))
    solo.run(0.01)
    assert solo.core.health == 0


@pytest.mark.parametrize(
    ("late", "score"),
    [(0.12, 0), (0.49, 0), (0.51, 1), (5.0, 1)],
    ids=["prompt", "a little late", "longer than a timeout", "very late"],
)
def test_a_stall_longer_than_a_timeout_worsens_the_score(late: float, score: int) -> None:
    solo = Solo(4)
    solo.now = solo.core.next_deadline() + late
    solo.give(Tick())
    assert solo.core.health == score


@pytest.mark.parametrize(("score", "asked_after", "failed_after"), [(0, 0.5, 1.0), (1, 1.0, 2.0), (2, 1.5, 3.0)])
def test_probe_timeouts_grow_with_the_score(score: int, asked_after: float, failed_after: float) -> None:
    """Helpers are asked after 0.5 s and the probe fails after 1 s, times one more than the score."""
    solo = Solo(3, probe_interval_s=1000.0)
    for incarnation in range(1, 1 + score):
        solo.tell(solo.suspect(of=0, by=1, incarnation=incarnation))
    assert solo.core.health == score
    solo.silent = {3}
    began = solo.now
    solo.give(Hint(solo.peer(3), "asked by the test"))
    solo.run(4.0)
    assert solo.sent(PingRequest)[0][0] == pytest.approx(began + asked_after)
    assert solo.when("suspect", 3) == [pytest.approx(began + failed_after)]


def test_many_suspicions_do_not_exceed_the_maximum_score() -> None:
    solo = Solo(3, probe_interval_s=1000.0)
    for incarnation in range(1, 30):
        solo.tell(solo.suspect(of=0, by=1, incarnation=incarnation))
    assert solo.core.health == 8
    solo.give(Hint(solo.peer(3), "asked by the test"))
    ((_, _, ping),) = solo.sent(Ping)
    solo.says(3, Ack(ping.seq, solo.core.view_hash))
    assert solo.core.health == 7
