"""The fewest people who together have held every layer."""

from __future__ import annotations

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from sharding.plan.layer_shares import LayerShares

LAYERS = 7


@given(st.lists(st.frozensets(st.integers(0, LAYERS - 1)), max_size=6))
def test_it_is_what_trying_all_groups_finds(held):
    groups = (some for count in range(len(held) + 1) for some in combinations(held, count))
    fewest = next((len(some) for some in groups if len(frozenset().union(*some)) == LAYERS), 0)
    assert LayerShares((1 / LAYERS,) * LAYERS, (), 0.5).fewest_with_all(held) == fewest
