"""The arithmetic of named sums, and what a peer cannot claim."""

from __future__ import annotations

import math

import numpy as np
import pytest

from sharding.plan.named_sums import (
    MAX_NAMES,
    NamedSums,
    WeightedSum,
    are_metrics,
    load_signs,
    packed_load,
    signs_of,
    step_metrics,
)


def loads(**layers):
    return NamedSums(loads={int(layer[-1]): packed_load(np.array(load)) for layer, load in layers.items()})


def test_losses_add_over_stages_that_have_counted_unequally_and_values_are_means():
    first = NamedSums({"extra": WeightedSum(4.0, 4)}, {"size": WeightedSum(8.0, 8)})
    second = NamedSums({"extra": WeightedSum(1.0, 2)}, {"size": WeightedSum(12.0, 2), "bad": WeightedSum(math.nan, 1)})
    assert step_metrics([first, second]) == (("extra", 1.5), ("size", 2.0))


def test_the_loads_of_replicas_add_up_before_they_are_compared():
    whole = loads(layer2=[6, 0, 2, 0, 2]) + loads(layer2=[0, 4, 2, 2, 2])
    assert step_metrics([whole]) == (("expert_load/layer_2", 1.5),)
    ((layer, packed),) = load_signs(whole)
    assert (layer, signs_of(packed, 5).tolist()) == (2, [1, 0, 0, -1, 0])
    assert are_metrics(step_metrics([whole]), load_signs(whole), {2})
    assert not are_metrics((), load_signs(whole), {1})


@pytest.mark.parametrize(
    "claimed",
    [
        loads(layer1=[1, 1]),
        loads(layer2=[11, 0]),
        loads(layer2=[-1, 1]),
        NamedSums(loads={2: b"odd"}),
        NamedSums(values={"<b>": WeightedSum(1, 1)}),
        NamedSums(values={f"n{number}": WeightedSum(1, 1) for number in range(MAX_NAMES + 1)}),
    ],
)
def test_impossible_sums_are_recognised(claimed):
    assert loads(layer2=[10, 0]).is_plausible({2}, tokens=10)
    assert not claimed.is_plausible({2}, tokens=10)


def test_a_load_of_another_length_cannot_stop_the_leader():
    assert step_metrics([loads(layer2=[2, 2]), loads(layer2=[0, 0, 2])]) == (("expert_load/layer_2", 1.0),)
