"""The packed work of a round: exact, small where routes repeat, and harmless when a peer has made it up."""

from __future__ import annotations

import random
import zlib
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.steps.consensus.packed_work import MAX_CELLS, PackedWork


def dealt(rng, groups, count, idle=0.0):
    work = {name: [] for group in groups for name in group}
    for group in groups:
        for index in range(count):
            if group and rng.random() >= idle:
                work[rng.choice(group)].append(index)
    return {name: tuple(indices) for name, indices in work.items()}


@settings(max_examples=40, deadline=None)
@given(st.lists(st.sampled_from([0, 1, 3, 127, 128, 300]), min_size=1, max_size=3), st.integers(0, 10**6))
def test_any_work_comes_back_as_it_was(sizes, seed):
    rng = random.Random(seed)
    groups = [[f"{stage}/{number}" for number in range(size)] for stage, size in enumerate(sizes)]
    steps = rng.randint(1, 6)
    microbatches = rng.randint(1, 200)
    work = dealt(rng, groups, steps * microbatches, rng.choice([0, 0.5, 1]))
    packed = PackedWork.of(work, groups, steps, microbatches)
    assert packed.fits(steps, microbatches, len(groups))
    assert packed.work == work


def test_a_step_with_the_routes_of_the_one_before_takes_almost_no_bytes():
    groups = [[str(number) for number in range(40)]]
    first = dealt(random.Random(0), groups, 2048)
    repeated = {name: [2048 * step + one for step in range(128) for one in own] for name, own in first.items()}
    assert len(PackedWork.of(repeated, groups, 128, 2048).data) < 1.5 * len(PackedWork.of(first, groups, 1, 2048).data)


def test_the_stored_form_stays_readable():
    stored = PackedWork((("a", "b"), ("c",)), 2, 3, bytes.fromhex(STORED))
    assert stored.work == {"a": (0, 2, 3), "b": (1, 4, 5), "c": (0, 1, 2, 3, 4, 5)}


STORED = "789c6366646660656066646460600000009c0012"
GOOD = PackedWork.of({"a": (0, 2, 3), "b": (1, 4, 5)}, [["a", "b"]], 2, 3)


@pytest.mark.parametrize(
    "changes",
    [
        {"data": b""},
        {"data": GOOD.data[:-1]},
        {"data": GOOD.data + b"more"},
        {"data": zlib.compress(bytes(10**6))},
        {"data": zlib.compress(bytes([7, 0, 0, 0, 0, 0]))},
        {"data": zlib.compress(bytes([2, 0, 0, 0, 0, 0]))},
        {"groups": ()},
        {"groups": (("a",),)},
        {"steps": 0},
        {"steps": -2, "microbatches": -3},
        {"steps": MAX_CELLS},
    ],
    ids=range(11),
)
def test_what_cannot_be_read_does_not_fit_and_names_no_work(changes):
    wrong = replace(GOOD, **changes)
    assert not wrong.fits(MAX_CELLS, 3, 1)
    assert not any(wrong.work.values())


def test_the_work_of_another_round_or_with_a_name_twice_does_not_fit():
    assert GOOD.fits(2, 3, 1)
    assert not (GOOD.fits(1, 3, 1) or GOOD.fits(2, 4, 1) or GOOD.fits(2, 3, 0))
    assert not replace(GOOD, groups=(("a", "a"),)).fits(2, 3, 1)
