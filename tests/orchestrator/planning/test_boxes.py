"""A box of cards: the degrees that a plan chooses for it, and what its bus costs."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from orchestrator.config.loading import load
from orchestrator.planning.layouts.box_costs import BoxCosts
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.box import Box, local_with
from orchestrator.planning.machines.known_cards import GPUS, bus_of, card_of, training_flops
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.local_config import LocalConfig, LocalOverride
from sharding.plan.split_times import CALL_S
from sharding.plan.splits import Degrees

RUN = ["model.preset=8b", "model.vocab_size=128256", "local.dtype=auto", "train.seq_len=4096"]
RUN += ["train.microbatch_size=8", "train.num_microbatches=128", "codec.name=quantized"]
MIDDLE = stages_of([8, 8, 8, 8])[1]
(WHOLE,) = stages_of([32])


def box(name="rtx-4090", cards=8, degrees=None, bus=0.0, **more):
    cards_of = Box(cards, bus or bus_of(name, cards))
    return PlannedParticipant(
        name,
        cards * training_flops(name),
        cards * GPUS[name].memory_gib * 2**30,
        on_gpu=True,
        card=card_of(name, cards),
        box=cards_of.keeping(degrees) if degrees else cards_of,
        **more,
    )


def use(machine, stage=MIDDLE, sequences=8, recomputes="auto"):
    config = load(None, [*RUN, f"local.activation_checkpointing={recomputes}"])
    return BoxCosts(StageCosts(config)).use(stage, machine, sequences)


def test_tensor_parallel_ranks_wait_for_four_all_reduces_a_block():
    found = use(box("h200", degrees=Degrees(tensor_parallel=8), bus=1e10), recomputes="false")
    all_reduce_s = 2 * 7 / 8 * (8 * 4096) * 4096 * 2 / 1e10 + CALL_S
    assert found.fits and found.bus_s == pytest.approx(4 * 8 * all_reduce_s)


def test_data_parallel_ranks_with_room_exchange_their_sum_and_their_weights_once_a_step():
    found = use(box("h100", degrees=Degrees(data_parallel=8), bus=1e10))
    parameters = 8 * 218.1e6
    assert (found.bus_s, found.step_bus_s) == (0, pytest.approx((4 + 2) * 7 / 8 * parameters / 1e10, rel=0.01))


def test_without_room_for_the_sum_a_slow_bus_holds_up_every_microbatch():
    def waits(bus):
        return use(box(degrees=Degrees(data_parallel=8, zero_stage=3, offload="cpu"), bus=bus), WHOLE).bus_s

    assert waits(math.inf) == 0 < waits(1e10) < waits(5e9)


def test_a_free_bus_makes_a_box_as_fast_as_its_cards_together():
    one = use(box("h200", cards=1), sequences=1, recomputes="false")
    eight = use(box("h200", degrees=Degrees(data_parallel=8), bus=math.inf), recomputes="false")
    assert eight.microbatch_s == pytest.approx(one.microbatch_s)


def test_cards_on_pcie_split_the_sequences_only_if_a_microbatch_has_too_few_sequences():
    assert use(box()).degrees == Degrees(data_parallel=8)
    assert use(box(), sequences=4).degrees == Degrees(data_parallel=4, context_parallel=2)


def test_a_box_offloads_what_its_cards_cannot_hold_if_it_has_the_main_memory():
    larger = box(cards=4)
    assert use(larger, WHOLE).fits and use(larger, WHOLE).degrees.offload == "cpu"
    assert not use(replace(larger, machine_memory=64e9), WHOLE).fits


def test_a_stage_does_not_fit_the_sum_of_cards_that_do_not_share_it():
    assert use(box()).fits and not use(box(degrees=Degrees())).fits
    assert not use(box(cards=4, degrees=Degrees(tensor_parallel=8))).fits


def test_only_degrees_that_train_accepts_are_tried():
    model = load(None, RUN).model
    assert max(degrees.data_parallel for degrees in Box(8, 1e10).choices(model, 2)) == 2
    assert {degrees.data_parallel for degrees in Box(8, 1e10).choices(model, 12, rows_together=2)} == {1, 2, 3, 6}
    custom = Box(8, 1e10).choices(replace(model, block="own"), 8)
    assert {degrees.tensor_parallel for degrees in custom} > {1} and {degrees.zero_stage for degrees in custom} == {
        1,
        3,
    }
    assert not any(degrees.sequence_parallel for degrees in custom)


def test_boxes_whose_degrees_differ_from_most_get_overrides():
    usual = Degrees(data_parallel=8)
    local = local_with(LocalConfig(), [[usual], [usual, Degrees(data_parallel=4)], [replace(usual, offload="cpu")]])
    wanted = [LocalOverride("stage-1/1", data_parallel=4), LocalOverride("stage-2", offload="cpu")]
    assert (local.data_parallel, local.overrides) == (8, wanted)
