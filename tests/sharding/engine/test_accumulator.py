"""The accumulator: the ranks' parts make one vector in the order of the parameters."""

from __future__ import annotations

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import Tensor

from sharding.engine import accumulator, gradient_buckets, rank_parts, redistribution
from sharding.engine.accumulator import LEAST_MEMORY, Accumulator
from sharding.parallel import collectives
from sharding.parallel.group import RankGroup
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.slices import whole_tensor
from sharding.plan.gradient_sums import GradientSums
from tests.sharding.support.threads import ThreadRanks, floats

SHAPES = {"a": torch.Size((2, 2)), "b": torch.Size((1,)), "c": torch.Size((5,))}
A, B, C = torch.tensor([[1.0, 2.0], [3.0, 4.0]]), floats(5.0), floats(6.0, 7.0, 8.0, 9.0, 10.0)
# Ten elements in the order of the parameters: five a rank of two; four, four and two of three.
PARTS = {
    1: [[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]],
    2: [[1, 2, 3, 4, 5], [6, 7, 8, 9, 10]],
    3: [[1, 2, 3, 4], [5, 6, 7, 8], [9, 10]],
}


def on(world_size: int, monkeypatch: pytest.MonkeyPatch) -> ThreadRanks:
    """Return ranks whose collectives accumulators use."""
    ranks = ThreadRanks(world_size)
    for module in (accumulator, collectives, gradient_buckets, rank_parts, redistribution):
        monkeypatch.setattr(module, "dist", ranks)
    return ranks


def build(shapes: dict[str, torch.Size], world_size: int, rank: int, sums: GradientSums = LEAST_MEMORY) -> Accumulator:
    """Return the accumulator of a data parallel rank."""
    return Accumulator(
        {name: whole_tensor(shape) for name, shape in shapes.items()},
        LocalRanks(rank, RankGroup(rank, (1.0,) * world_size)),
        "cpu",
        sums,
    )


def add(accumulator: Accumulator, gradients: list[Tensor]) -> None:
    """Add the gradients of all parameters, the last one first, as in a backward pass."""
    for name, gradient in reversed(list(zip(accumulator._slices, gradients, strict=True))):
        accumulator.add(name, gradient)


@pytest.mark.parametrize("world_size", [1, 2, 3])
def test_every_rank_keeps_its_part_of_the_gradients(world_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def work(rank: int) -> list[float]:
        one = build(SHAPES, world_size, rank)
        add(one, [value / world_size for value in (A, B, C)])  # the gradients of the ranks add up to the whole
        return [round(value, 4) for value in one.export().tolist()]

    assert on(world_size, monkeypatch).all(work) == PARTS[world_size]


@pytest.mark.parametrize("world_size", [1, 2, 3])
def test_microbatches_are_added_until_clear_sets_zero(world_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def work(rank: int) -> tuple[list[float], list[float]]:
        one = build(SHAPES, world_size, rank)
        for factor in (1.0, 2.0):
            add(one, [value * factor * (rank + 1) for value in (A, B, C)])
        added = one.export().tolist()
        one.clear()
        return added, one.export().tolist()

    # Ranks give 1, 2, 3 times the gradient, and the second microbatch twice that: 3 * 1, 3 * 3 or 3 * 6 in all.
    times = {1: 3.0, 2: 9.0, 3: 18.0}[world_size]
    for rank, (added, cleared) in enumerate(on(world_size, monkeypatch).all(work)):
        assert added == [times * value for value in PARTS[world_size][rank]]
        assert cleared == [0.0] * len(added)


@pytest.mark.parametrize("world_size", [1, 2, 3])
def test_parts_of_an_average_come_together_again_on_every_rank(
    world_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def work(rank: int) -> dict[str, Tensor]:
        one = build(SHAPES, world_size, rank)
        return dict(one.all_gather(floats(*PARTS[world_size][rank])))

    for whole in on(world_size, monkeypatch).all(work):
        assert list(whole) == ["a", "b", "c"]
        assert all(torch.equal(whole[name], value) for name, value in (("a", A), ("b", B), ("c", C)))


@pytest.mark.parametrize("world_size", [2, 3, 6])
@pytest.mark.parametrize("sums", [GradientSums(is_whole=True), GradientSums(bucket=3), LEAST_MEMORY], ids=str)
@settings(deadline=None, max_examples=6)
@given(calls=st.lists(st.sampled_from(["a", "b", "c", "export", "clear", "clear a"]), max_size=20))
@example(calls=["a", "c", "export", "export", "c", "export", "b", "clear a", "export", "c", "clear", "a", "export"])
def test_every_gradient_counts_once_however_exports_and_clears_come_between(
    world_size: int, sums: GradientSums, calls: list[str]
) -> None:
    """With six ranks, the last one's part is empty."""
    gradients = {"a": A, "b": B, "c": C}
    counted = dict.fromkeys(gradients, 0)
    expected = []
    for call in (*calls, "export"):
        if call == "export":
            expected.append(torch.cat([counted[name] * gradients[name].flatten() for name in gradients]))
        elif call in gradients:
            counted[call] += sum(range(1, world_size + 1))
        else:
            counted |= dict.fromkeys(call.split()[1:] or gradients, 0)

    def work(rank: int) -> list[Tensor]:
        one = build(SHAPES, world_size, rank, sums)
        exports = []
        for call in (*calls, "export"):
            if call == "export":
                exports.append(one.export().clone())
            elif call in gradients:
                one.add(call, gradients[call] * (rank + 1))
            else:
                one.clear(call.split()[1:] or None)
        return exports

    with pytest.MonkeyPatch.context() as monkeypatch:
        found = on(world_size, monkeypatch).all(work)
    assert [torch.cat(parts).tolist() for parts in zip(*found, strict=True)] == [whole.tolist() for whole in expected]


def test_a_whole_sum_needs_no_gradient_from_a_rank_without_rows_or_for_an_unused_parameter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def work(rank: int) -> list[float]:
        one = build(SHAPES, 2, rank, GradientSums(is_whole=True))
        add(one, [A, B, C])
        one.clear()  # its memory keeps these values
        one.add_product("a", A[:, : 2 * rank], torch.eye(2)[: 2 * rank])
        if rank == 0:
            one.add("c", C)
        return one.export().tolist()

    assert on(2, monkeypatch).all(work) == [[1, 2, 3, 4, 0], [6, 7, 8, 9, 10]]


def test_gradients_in_bf16_are_added_in_fp32() -> None:
    one = build({"a": torch.Size((1,))}, 1, 0)
    for value in (256.0, 1.0, 1.0):  # bf16 cannot represent 256 + 1
        one.add("a", torch.tensor([value], dtype=torch.bfloat16))
    assert one.export().dtype == torch.float32 and one.export().tolist() == [258.0]


def test_a_gradient_of_an_unknown_parameter_raises_an_error() -> None:
    with pytest.raises(KeyError):
        build(SHAPES, 1, 0).add("d", A)


@settings(deadline=None, max_examples=25)
@given(st.lists(st.lists(st.integers(1, 5), min_size=1, max_size=3), min_size=1, max_size=4), st.integers(1, 3))
def test_gathered_gradients_equal_the_added_ones(shapes: list[list[int]], world_size: int) -> None:
    sizes = {f"p{i}": torch.Size(shape) for i, shape in enumerate(shapes)}
    values = [
        torch.arange(size.numel(), dtype=torch.float32).reshape(size) + i for i, size in enumerate(sizes.values())
    ]

    def work(rank: int) -> list[Tensor]:
        one = build(sizes, world_size, rank)
        add(one, [value if rank == 0 else torch.zeros_like(value) for value in values])
        return [one.export(), *(whole for _, whole in one.all_gather(one.export()))]

    with pytest.MonkeyPatch.context() as monkeypatch:
        found = on(world_size, monkeypatch).all(work)
    whole = torch.cat([value.reshape(-1) for value in values])
    assert torch.equal(torch.cat([flat for flat, *_ in found]), whole), "one order for every number of ranks"
    for _, *wholes in found:
        assert all(torch.equal(whole, value) for whole, value in zip(wholes, values, strict=True))
