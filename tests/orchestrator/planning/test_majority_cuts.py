"""The layers that each lab may hold, and the cuts of the majorities."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from itertools import combinations, groupby, permutations

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.declared import declared_offers
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.machines.participants_file import ParticipantEntry, SiteEntry
from orchestrator.planning.majority_cuts import majority_cuts, share_lines
from sharding.plan.layer_shares import stage_layers
from sharding.plan.presets import embedding_parameters, head_parameters, layer_parameters
from sharding.plan.splits import Degrees

pytestmark = pytest.mark.slow

LLAMA = ["model.preset=8b", "model.vocab_size=128256", "local.dtype=auto", "local.activation_checkpointing=auto"]
LLAMA += ["codec.name=quantized", "train.seq_len=4096", "train.microbatch_size=8", "train.num_microbatches=128"]
TINY = ["model.num_layers=6", "model.vocab_size=64", "codec.name=dense"]
BOX = ParticipantEntry(gpu="rtx-4090", gpus=8)
PROCESSOR = ParticipantEntry(tflops=0.02, device="cpu")


def club(labs, limit=0.52, settings=LLAMA):
    """Return the config and the offers of labs a, b, ..., each of which is a list of boxes."""
    config = load(None, [*settings, "layout.replicas=1", f"layout.max_model_share={limit}"])
    offers = []
    for name, boxes in zip("abcdefghi", labs, strict=False):
        site = SiteEntry(up_mbps=10_000, down_mbps=10_000, round_trip_ms=20, name=name)
        named = {f"{name}{number}": box for number, box in enumerate(boxes)}
        offers += declared_offers(config, ["local.dtype"], site, named, Degrees(), ())
    return config, offers


def assert_sound(config, offers, found):
    """Check all that a club relies on, by counting parameters and cards."""
    model = config.model
    sizes = [embedding_parameters(model), *layer_parameters(model), head_parameters(model)]
    labs = {offer.person for offer in offers}
    for lab in labs:
        assert sum(sizes[layer] for layer in found.layers[lab]) / sum(sizes) == pytest.approx(found.shares[lab])
        assert found.shares[lab] <= config.layout.max_model_share + 0.001
    for cut in found.cuts:
        assert 2 * len(cut.labs) > len(labs) and {seat.lab for seat in cut.seats} == cut.labs
        assert sum(cut.layers_per_stage) == model.num_layers and min(cut.layers_per_stage) > 0
        for seat, stage in zip(cut.seats, stages_of(cut.layers_per_stage), strict=True):
            assert set(stage_layers(stage)) <= found.layers[seat.lab] and seat.degrees.cards <= seat.cards
        for offer in offers:
            own = [seat for seat in cut.seats if seat.box == offer.name]
            assert [seat.part for seat in own] in ([], [0], [0, 1])
            assert not offer.on_gpu or sum(seat.cards for seat in own) <= offer.ranks.cards
    for size in range(len(labs) + 1):
        for some in map(frozenset, combinations(labs, size)):
            can_train = 2 * size > len(labs) and some not in found.without_cut
            assert (found.cut_for(some) is not None) == can_train
    whole = [
        size
        for size in range(len(labs) + 1)
        for some in combinations(found.layers.values(), size)
        if len(set().union(*some)) == len(sizes)
    ]
    assert found.fewest_with_all == min(whole, default=0)


def test_any_three_of_four_labs_train_about_three_quarters_as_fast_as_all():
    config, offers = club([[BOX]] * 4)
    found = majority_cuts(config, offers)
    assert_sound(config, offers, found)
    everybody, *threes = found.cuts
    assert len(everybody.labs) == 4 and len(threes) == 4 and not found.without_cut
    assert all(0.7 < everybody.step_s / cut.step_s < 0.8 for cut in threes)
    # On a disk of 500 MB/s, a lab writes its stage twice, and a copy of another one.
    assert everybody.save_s == pytest.approx(3 * everybody.state_bytes / 500e6, rel=0.02)
    assert everybody.state_bytes == pytest.approx(12 * 8.03e9 / 4, rel=0.15)
    assert all(everybody.save_s < cut.save_s < found.switch_s < 600 for cut in threes)
    assert found == majority_cuts(config, offers)
    assert f"As few as {found.fewest_with_all} labs" in " ".join(share_lines(found))


@pytest.mark.parametrize(
    "labs",
    [
        [[BOX], [replace(BOX, gpu="h100", gpus=4)], [replace(BOX, gpu="a100", gpus=3)], [replace(BOX, gpu="l40s")]],
        [[BOX, BOX], [BOX], [BOX, replace(BOX, gpus=4), BOX], [replace(BOX, gpu="h200", gpus=1)]],
        [[BOX]] * 6,
        pytest.param([[BOX]] * 5 + [[replace(BOX, gpu="a100")]] * 3, marks=pytest.mark.large),
    ],
    ids=["unequal", "several boxes", "six", "eight"],
)
def test_every_majority_of_an_even_number_of_labs_has_a_cut(labs):
    config, offers = club(labs)
    found = majority_cuts(config, offers)
    assert_sound(config, offers, found)
    assert not found.without_cut and found.needed_limit is None


def test_the_nodes_of_a_lab_are_consecutive_stages_and_save_side_by_side():
    wide = ["hidden_size=5120", "num_layers=64", "num_heads=40", "intermediate_size=27648"]
    centre = [replace(BOX, gpu="h100", gpus=4)] * 4
    config, offers = club([centre] * 4, settings=[*LLAMA, *(f"model.{size}" for size in wide)])
    found = majority_cuts(config, offers)
    assert_sound(config, offers, found)
    assert not found.without_cut and len(found.cuts[0].seats) == 16
    for cut in found.cuts:
        assert len({seat.box for seat in cut.seats}) == len(cut.seats)
        ranges = Counter(lab for lab, _ in groupby(seat.lab for seat in cut.seats))
        assert max(ranges.values()) <= 2
    # Each node writes its quarter twice, at 500 MB/s, and the copy passes the lab's link. The head's node has more.
    everybody = found.cuts[0]
    even_s = 2 * everybody.state_bytes / 4 / 500e6 + everybody.state_bytes / 1.25e9
    assert even_s < everybody.save_s < 1.25 * even_s


@pytest.mark.parametrize(("count", "least"), [(3, 2 / 3), (5, 3 / 5), pytest.param(7, 4 / 7, marks=pytest.mark.large)])
def test_the_limit_that_is_named_gives_every_majority_a_cut(count, least):
    config, offers = club([[BOX]] * count)
    found = majority_cuts(config, offers)
    assert_sound(config, offers, found)
    assert found.without_cut and found.cut_for("abcdefg")
    limit = float(re.findall(r"layout.max_model_share=([\d.]+),", " ".join(share_lines(found)))[0])
    assert least <= limit < least + 0.03
    assert not majority_cuts(*club([[BOX]] * count, limit)).without_cut


def test_no_limit_is_named_where_the_cards_are_too_small():
    small = replace(BOX, gpus=1, memory_gib=8)
    config, offers = club([[BOX], [small], [small]], 0.9)
    found = majority_cuts(config, offers)
    assert_sound(config, offers, found)
    assert frozenset("bc") in found.without_cut and found.needed_limit is None
    assert "No higher" in list(share_lines(found))[-1]


def test_a_lab_that_gets_no_stage_is_named():
    found = majority_cuts(*club([[BOX]] * 3 + [[replace(BOX, gpus=1, memory_gib=1)]]))
    assert "No cut has a stage for d. " in " ".join(share_lines(found))


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("stages_per_box", [1, 2])
def test_a_tiny_model_is_cut_for_processors(ranks, stages_per_box):
    config, offers = club([[replace(PROCESSOR, ranks=ranks)]] * 4, settings=TINY)
    found = majority_cuts(config, offers, stages_per_box=stages_per_box)
    assert_sound(config, offers, found)
    assert not found.without_cut and len(found.cuts[0].labs) == 4
    assert max(max(Counter(seat.box for seat in cut.seats).values()) for cut in found.cuts) <= stages_per_box


def test_each_cut_is_about_the_best_of_all_that_the_labs_layers_allow():
    speeds = (0.01, 0.02, 0.03, 0.015)
    config, offers = club([[replace(PROCESSOR, tflops=one)] for one in speeds], 0.6, [*TINY, "model.hidden_size=512"])
    found = majority_cuts(config, offers, stages_per_box=1)
    forecasts = LayoutForecasts(config, [offer.machine for offer in offers])
    train = config.train
    for cut in found.cuts:
        times = []
        for order in permutations("abcd".index(lab) for lab in cut.labs):
            for ends in combinations(range(1, 6), len(order) - 1):
                layers = tuple(end - first for first, end in zip((0, *ends), (*ends, 6), strict=True))
                stages = zip(order, stages_of(layers), strict=True)
                if all(set(stage_layers(stage)) <= found.layers["abcd"[lab]] for lab, stage in stages):
                    groups = tuple((lab,) for lab in order)
                    layout = RunLayout(layers, groups, train.microbatch_size, train.num_microbatches)
                    times.append(forecasts.forecast(layout).forecast.seconds)
        assert cut.step_s <= 1.05 * min(times)


def test_labs_that_are_cut_anew_keep_within_their_share_over_all_time():
    four = majority_cuts(*club([[BOX]] * 4))
    config, offers = club([[BOX]] * 3)
    three = majority_cuts(config, offers, held=four.layers)
    assert_sound(config, offers, three)
    assert three.cuts[0].step_s < 1.1 * four.cut_for("abc").step_s
    config, offers = club([[BOX]] * 5)
    held = {**four.layers, **three.layers}
    five = majority_cuts(config, offers, held=held)
    assert_sound(config, offers, five)
    assert all(own <= five.layers[lab] for lab, own in held.items())
    assert len(five.cuts[0].labs) == 5 and five.cuts[0].step_s < 0.9 * four.cuts[0].step_s
    assert all(len(labs) == 3 for labs in five.without_cut)


def test_a_club_with_one_cut_gets_one_for_each_majority():
    config, offers = club([[BOX]] * 4)
    held = {lab: stage_layers(stage) for lab, stage in zip("cadb", stages_of((8, 9, 8, 7)), strict=True)}
    found = majority_cuts(config, offers, held=held)
    assert_sound(config, offers, found)
    assert not found.without_cut and all(set(own) <= found.layers[lab] for lab, own in held.items())


def test_nine_labs_are_refused():
    with pytest.raises(ConfigError, match="2 to 8 labs"):
        majority_cuts(*club([[PROCESSOR]] * 9, settings=TINY))
