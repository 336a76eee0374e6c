"""The plan's draw of the labs' queues, in cases whose answer can be computed."""

from __future__ import annotations

import pytest

from actors.interface.config import MeshSettings
from orchestrator.planning.presences import drawn_presences

ALL = frozenset("abc")


def only_together(present):
    return present if present == ALL else frozenset()


def test_labs_that_wait_without_a_limit_are_independent():
    presences = drawn_presences(dict.fromkeys("abc", 0.7), MeshSettings(max_idle_s=0), only_together)
    assert presences.shares[ALL] == pytest.approx(0.7**3, rel=0.03)
    assert presences.shares[frozenset("a")] == pytest.approx(0.7 * 0.3**2, rel=0.06)
    assert presences.changes[ALL, frozenset("ab")] == pytest.approx(0.7**3 / (12 * 3600), rel=0.06)


def test_a_job_that_waits_in_vain_is_present_for_90_minutes_after_each_wait_in_its_queue():
    presences = drawn_presences({"a": 0.5, "b": 1.0}, MeshSettings(), lambda _: frozenset())
    # Every 24th attempt is held for a day.
    assert presences.shares[frozenset("ab")] == pytest.approx(1.5 / (1.5 + 12 + 24 / 24), rel=0.03)
    assert presences.shares.keys() == {frozenset("ab"), frozenset("b")}


def test_labs_with_reservations_are_always_present():
    assert drawn_presences(dict.fromkeys("abc", 1.0), MeshSettings(), only_together).shares == {ALL: 1.0}
