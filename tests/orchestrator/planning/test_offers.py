"""The stages of a hosted training are cut to the machines that have come."""

from __future__ import annotations

from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.config.validation import validated
from orchestrator.planning.offers import Offer, Shortfall, cut_stages


def offer(name, flops=1e9, memory=16 << 30):
    return Offer(name, name.split("-")[0], "cpu", memory, flops, 20)


def cut(*offers, **named):
    return cut_stages(validated({**DEFAULTS, "model.num_layers": 12, "model.vocab_size": 256}), offers, **named)


def test_two_people_hold_a_half_each_even_if_one_is_faster():
    found = cut(offer("Olga", 1e10), offer("Ada"))
    assert found.layout.layers_per_stage == [6, 6] and sorted(found.stages.values()) == [0, 1]


def test_a_slow_machine_gets_the_fewest_layers():
    found = cut(offer("Olga"), offer("Ada"), offer("Bo", 4e8), stages=3)
    layers = {name: found.layout.layers_per_stage[stage] for name, stage in found.stages.items()}
    assert layers == {"Olga": 5, "Ada": 5, "Bo": 2}


def test_two_machines_of_one_person_do_not_cover_the_model():
    assert cut(offer("Olga"), offer("Olga-2")).sentence.startswith("At least 1 more machine")


def test_a_machine_without_memory_is_left_out():
    assert isinstance(cut(offer("Olga"), offer("Ada", memory=1000)), Shortfall)
    assert cut(offer("Olga"), offer("Ada", memory=1000), offer("Bo")).stages.keys() == {"Olga", "Bo"}
