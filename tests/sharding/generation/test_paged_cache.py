"""Caches that grow, move and are copied keep their values, and stay within their pool."""

from __future__ import annotations

import random

import pytest
import torch

from sharding.generation.batch import BLOCK
from sharding.generation.layers import Span
from sharding.generation.paged_cache import PagedCache


@pytest.mark.parametrize(("blocks", "gathers"), [(18, True), (60, False)])
def test_a_sequence_finds_its_own_values_and_is_gathered_only_if_room_is_short(blocks, gathers):
    cache, draw, gathered = PagedCache(1, 1, 1, torch.float32, "cpu"), random.Random(0), False
    cache.limit, values = blocks * BLOCK, [[], [], []]
    for _ in range(200):
        (slot, other), new = draw.sample(range(3), 2), [draw.random() for _ in range(draw.choice((1, 30)))]
        if len(values[slot]) + len(new) > 6 * BLOCK:
            cache.free(slot)
            values[slot] = values[other][: draw.randint(1, 150)]
            cache.copy(other, slot, len(values[slot]))
        plan = cache.plan([Span(slot, slice(0, len(new)), len(values[slot]), values[slot] + new)])
        values[slot] += new
        found = cache.attend(0, plan, torch.zeros(len(new), 1, 1), torch.tensor(new).view(-1, 1, 1).repeat(1, 2, 1))
        assert float(found[-1]) == pytest.approx(sum(values[slot]) / len(values[slot]), 1e-5)
        gathered |= not isinstance(plan.calls[0].stored, slice)
    assert gathered == gathers and cache.blocks <= blocks
