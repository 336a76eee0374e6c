"""Operations on several devices: what each rank gets, and how their answers become one."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

from actors.shards.operations import SnapshotFailed, combine
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import KeptGradient, rank_ranges


def test_each_rank_gets_its_part_of_a_vector() -> None:
    assert rank_ranges(5, 2) == [range(3), range(3, 5)]
    assert [len(part) for part in rank_ranges(1, 3)] == [1, 0, 0]


def test_the_norm_of_a_kept_gradient_is_that_of_all_parts() -> None:
    one, other, both = (events.GradientExported(3, 8, KeptGradient(7, part), frozenset({4})) for part in (1, 2, 3))
    assert combine([one, other]) == both


@pytest.mark.parametrize("failed", [events.SaveFailed(0, 5, "full"), SnapshotFailed("full")])
def test_a_failure_of_any_rank_is_the_answer(failed: Any) -> None:
    done = events.StateRestored(5, "hash")
    assert combine([done, failed]) == combine([failed, done]) == combine([None, failed]) == failed


def test_ranks_without_an_answer_are_ignored() -> None:
    saved = events.PartSaved(0, 5, 0, b"receipt")
    assert combine([saved, None]) == combine([None, saved]) == saved
    assert combine([None, None]) is None


def test_operations_and_answers_survive_pickling() -> None:
    given: list[Any] = [effects.FinalizeStage(0, 5, (b"x",)), events.SaveFailed(0, 5, "full"), SnapshotFailed("full")]
    assert pickle.loads(pickle.dumps(given)) == given
