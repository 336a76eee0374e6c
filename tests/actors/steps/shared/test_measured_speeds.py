"""Measured tokens/s of participants."""

from __future__ import annotations

from actors.steps.shared.measured_speeds import MeasuredSpeeds


def speeds(**given: float) -> MeasuredSpeeds:
    made = MeasuredSpeeds()
    made.learn(given)
    return made


def test_the_speed_of_an_unmeasured_peer_is_the_mean_of_the_known_ones() -> None:
    nothing, one = speeds(), speeds(a=100.0, b=300.0)
    assert nothing.of("a") == 1.0
    assert (one.of("a"), one.of("b"), one.of("c")) == (100.0, 300.0, 200.0)
    assert (one.measured("a"), one.measured("c")) == (True, False)


def test_a_newer_measurement_replaces_an_older_one() -> None:
    one = speeds(a=100.0, b=300.0)
    one.learn({"a": 50.0, "b": 0.0, "c": -1.0})
    assert (one.of("a"), one.of("b")) == (50.0, 300.0)
    assert not one.measured("c")
