"""The membership core in seeded worlds; and worlds with a planted bug, which have to break.

`python -m tests.worlds.membership.seeds --seeds N` runs any number.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

import pytest

from actors.membership.failure_detector import FailureDetector
from actors.membership.local_record import LocalRecord
from actors.membership.rejoin import Rejoin
from actors.membership.state.suspicion import Suspicion
from tests.effort import by_effort
from tests.worlds.membership import seeds
from tests.worlds.membership.seeds import KINDS
from tests.worlds.trace import Violation

WORLDS = by_effort(quick=100, usual=100, long=2000)


def test_all_invariants_hold_in_every_world() -> None:
    reached, broken = seeds.many(range(WORLDS), jobs=2)
    for kind, count in sorted(reached.items()):
        sys.stdout.write(f"{count:6} seeds reached {kind}\n")
    assert not broken, f"{len(broken)} of {WORLDS} worlds broke; the first:\n{broken[0]}"
    for kind in (*(f"fault {kind}" for kind in KINDS), "dead", "back", "refuted", "left", "join", "mild"):
        assert reached[kind] > WORLDS / 50, f"only {reached[kind]} seeds reached {kind!r}"


def test_a_world_is_replayed_by_its_seed() -> None:
    assert seeds.one(12) == seeds.one(12)


def _no_refutation(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LocalRecord, "refute", lambda self, statement: None)


def _suspicion_halved(patch: pytest.MonkeyPatch) -> None:
    whole = Suspicion.duration
    patch.setattr(Suspicion, "duration", lambda self, profile, others: whole(self, profile, others) / 2)


def _no_rejoin(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Rejoin, "_try", lambda self, one: None)


def _back_without_new_incarnation(patch: pytest.MonkeyPatch) -> None:
    mark_dead = FailureDetector.mark_dead

    def forgetful(self: FailureDetector, statement: object) -> None:
        mark_dead(self, statement)  # type: ignore[arg-type]
        for departure in self._context.table.departed.values():
            departure.incarnation = 0

    patch.setattr(FailureDetector, "mark_dead", forgetful)


@pytest.mark.slow
@pytest.mark.parametrize("plant", [_no_refutation, _suspicion_halved, _no_rejoin, _back_without_new_incarnation])
def test_a_planted_bug_is_caught(plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises(Violation):
        for seed in range(400):
            seeds.one(seed)
