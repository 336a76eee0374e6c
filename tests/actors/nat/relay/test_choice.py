"""Which relay a lane uses."""

from __future__ import annotations

from actors.nat.relay.relayed import AGAIN_S, RelayChoice

ROUND_TRIPS = {"near": 0.02, "middle": 0.05, "far": 0.2}


def test_the_nearest_relay_is_used_first_and_each_failure_leads_to_another_one() -> None:
    choice = RelayChoice()
    assert [choice.next(ROUND_TRIPS, now) for now in (0.0, 1.0, 2.0, 3.0)] == ["near", "middle", "far", "near"]


def test_a_failure_is_forgotten_after_a_while() -> None:
    choice = RelayChoice()
    assert [choice.next(ROUND_TRIPS, now) for now in (0.0, 1.0, 2.0 + AGAIN_S)] == ["near", "middle", "near"]


def test_a_relay_that_has_served_for_long_fails_like_any_other() -> None:
    choice = RelayChoice()
    assert [choice.next(ROUND_TRIPS, now) for now in (0.0, 100 * AGAIN_S)] == ["near", "middle"]


def test_the_only_relay_is_used_again() -> None:
    choice = RelayChoice()
    assert [choice.next({"near": 0.02}, now) for now in (0.0, 1.0)] == ["near", "near"]
