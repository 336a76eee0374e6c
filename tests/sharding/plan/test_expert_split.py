"""Whole experts are divided among the expert and tensor parallel ranks."""

from __future__ import annotations

from itertools import product

from sharding.plan.expert_split import held_experts


def test_each_expert_has_one_rank_and_equal_ranks_differ_by_one_expert_at_most():
    for count, expert_ranks, tensor_ranks in product(range(1, 20), range(1, 6), range(1, 4)):
        held = [own for of_rank in held_experts(count, expert_ranks, [1.0] * tensor_ranks) for own in of_rank]
        assert [expert for own in held for expert in own] == list(range(count))
        assert max(map(len, held)) - min(map(len, held)) <= 1


def test_a_faster_tensor_parallel_rank_gets_more_experts():
    assert held_experts(12, 2, (2.0, 1.0)) == [[range(4), range(4, 6)], [range(6, 10), range(10, 12)]]
