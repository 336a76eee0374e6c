"""Stages of labs.yaml as it is founded, on hollow cards with an RTX 4090's memory: a whole box, or half of one."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from actors.shards.memory_fit import most_in_flight, participant_memory
from orchestrator.config.loading import given_keys, load
from orchestrator.planning.declared import declared_offers
from orchestrator.planning.machines.participants_file import read_sites
from orchestrator.planning.majority_cuts import majority_cuts
from orchestrator.planning.offers import chosen_cut
from sharding.plan.keeping import planned_keeping, room_on_card
from sharding.plan.memory import Microbatches
from sharding.plan.rank_traffic import rank_traffic
from sharding.plan.splits import Degrees
from tests.sharding.gpu.hollow.real_size import RUNS, lab_spec
from tests.sharding.gpu.test_hollow_card import card

__all__ = ["card"]
pytestmark = [pytest.mark.slow, pytest.mark.connected, pytest.mark.large]

CARDS = 8
CARD_BYTES = round(23.64 * 2**30)
STAGES = {
    "first": (0, 0, CARDS),
    "last": (0, -1, CARDS),
    "middle-of-three": (1, 1, CARDS),
    "half-box": (1, -1, CARDS // 2),
}
"""The cut, the stage, and its cards."""


@pytest.fixture(scope="module")
def founded():
    """Return the settings of each stage of each founded cut, and the memory that the founding assumes of a card."""
    files = [str(RUNS / "labs.yaml")]
    config, given = load(files, []), given_keys(files, [])
    offers = []
    for site, (box,) in read_sites(str(RUNS / "labs.participants.yml")):
        offers += declared_offers(config, given, site, {site.name: box}, Degrees(), ())
    config, _, _ = chosen_cut(config, offers, given)
    common = [f"train.{name}={getattr(config.train, name)}" for name in ("microbatch_size", "num_microbatches")]
    common += [f"train.max_in_flight={config.train.max_in_flight}", "local.device=cuda"]
    cuts = []
    for cut in majority_cuts(config, offers).cuts:
        layout = [f"layout.stages={len(cut.seats)}", f"layout.layers_per_stage={list(cut.layers_per_stage)}"]
        degrees = [[f"local.{key}={value}" for key, value in vars(seat.degrees).items()] for seat in cut.seats]
        cuts.append([[*common, *layout, *own] for own in degrees])
    return cuts, offers[0].machine.memory / CARDS


@pytest.fixture(scope="module", params=STAGES.values(), ids=STAGES)
def stage(request, card, founded):
    """Return what the ranks have found, and what the plan says of them."""
    cuts, planned_card = founded
    cut, place, cards = request.param
    number, settings = place % len(cuts[cut]), cuts[cut][place]
    spec = lab_spec(number, settings, "lab")
    assert spec.local.world_size == cards and spec.model.hidden_size == 4096
    needed = participant_memory(spec)
    room = room_on_card(planned_card, needed.gpu.total)
    work = Microbatches(spec.train.microbatch_size, spec.train.seq_len, most_in_flight(spec))
    traffic = rank_traffic(spec.model, spec.stage, spec.optimizer, spec.local, work, room)
    keeping = planned_keeping(spec.model, spec.stage, spec.local, work, room - traffic.sums.nbytes)
    kept = keeping.nbytes * (1 if spec.stage.head else work.in_flight)
    ranks = card.run("lab_stage", str(number), *settings, cards=cards, HOLLOW_REAL_SIZE=str(CARD_BYTES))
    return SimpleNamespace(
        ranks=ranks,
        cards=cards,
        state=ranks[0]["state"],
        traffic=traffic,
        card_bytes=needed.gpu.total + traffic.sums.nbytes + kept,
        host_bytes=cards * needed.machine.total,
    )


def total(stage, phase, *counters):
    return sum(rank[phase][counter] for rank in stage.ranks for counter in counters)


def test_a_snapshot_and_a_checkpoint_together_take_the_state_off_the_cards_once(stage):
    assert stage.state > 2.5e9 * stage.cards
    assert stage.ranks[0]["answers"] == ["NoneType", "PartSaved", "StateRestored"]
    assert total(stage, "save", "to_host", "all_reduce", "all_gather", "broadcast", "send") <= 1.1 * stage.state
    assert [rank["stored"] for rank in stage.ranks] == pytest.approx(
        [stage.state / stage.cards] * stage.cards, rel=0.02
    )


def test_a_restore_brings_each_byte_to_one_card_and_neither_it_nor_an_update_is_hashed(stage):
    assert 0 < total(stage, "restore", "to_card") <= 1.1 * stage.state
    assert total(stage, "restore", "to_host") < 0.001 * stage.state
    gradient = stage.state / 3
    assert total(stage, "update", "to_host") < 1.01 * gradient, "at most the gradient, for an offloaded update"


def test_the_ranks_exchange_gradients_as_planned(stage):
    assert stage.traffic.sums.is_whole, "or a step would take almost twice as long"
    for rank in stage.ranks:
        assert rank["is_whole"] and rank["slower"] == ""
        assert rank["passes"]["reduce"] + rank["passes"]["reduce_scatter"] == 0
        update = rank["update"]
        others = stage.cards - 1
        on_bus = (update["reduce_scatter"] * others / stage.cards) + update["all_gather"] * others + update["send"]
        assert on_bus == pytest.approx(stage.traffic.step.nbytes, rel=0.1)


def test_a_card_holds_its_stage(stage):
    assert max(rank["restore"]["card_peak"] for rank in stage.ranks) < min(CARD_BYTES, 1.1 * stage.card_bytes)


def test_a_card_takes_the_memory_of_the_plan(stage, request):
    if stage.cards < CARDS:
        why = "the plan is 15 % too high: it also reserves room to recompute a block where all blocks are kept"
        request.applymarker(pytest.mark.xfail(reason=why, strict=True))
    assert max(rank["restore"]["card_peak"] for rank in stage.ranks) == pytest.approx(stage.card_bytes, rel=0.1)


def test_the_box_takes_the_main_memory_of_the_plan(stage):
    assert total(stage, "restore", "host_peak") == pytest.approx(stage.host_bytes, rel=0.1)
