"""Whatever can refuse a member is asked before the cut."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from actors.interface.shard_needs import ShardNeeds
from actors.shards.memory_fit import FreeMemory, shortage
from benchmarks.large.predicted import CLUB
from benchmarks.large.shapes import shape_of, write_config
from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.club.formats.notice import Application
from orchestrator.config.loading import load
from orchestrator.planning.offers import Cut, Offer, cut_stages, fitted_to, own_offer
from orchestrator.run.participants.specs import participant_spec
from sharding.local_config import LocalConfig
from tests.effort import by_effort

GIB = 1 << 30
NAMES = ("Olga", "Ada", "Bo", "Cy")


@pytest.fixture(scope="module")
def club(tmp_path_factory):
    model = write_config(tmp_path_factory.mktemp("model"), shape_of("llama-3.1-8b", num_layers=12))
    return load(CLUB, [f"model.pretrained={model}", "data.tokenizer=bytes", "train.seq_len=2048"], defaults=DEFAULTS)


def card(name, gib, **more):
    return Offer(name, name, "GPU", int(gib * GIB), 2e13, 20, on_gpu=True, **more)


def offers_of(machines):
    return [
        card(name, gib, has_bf16=kind == "new", machine_bytes=int(main * GIB))
        if kind != "cpu"
        else Offer(name, name, "CPU", int(main * GIB), 2e11, 20)
        for name, (kind, gib, main) in zip(NAMES, machines, strict=False)
    ]


def own_shortage(config, offer, stage):
    """Make the check of a machine that has exactly what it has offered. A guest has what the notice passes on."""
    local = LocalConfig(dtype="auto", activation_checkpointing=config.local.activation_checkpointing)
    config = config if offer.name == NAMES[0] else replace(config, local=local)
    spec = replace(participant_spec(config, offer.name, stage, 0), needs=ShardNeeds(gpus=float(offer.on_gpu)))
    if offer.on_gpu:
        return shortage([spec], FreeMemory(offer.machine_bytes, (offer.memory_bytes,), offer.has_bf16))
    return shortage([spec], FreeMemory(offer.memory_bytes))


MACHINE = st.tuples(st.sampled_from(["new", "old", "cpu"]), st.floats(2, 12), st.floats(1.5, 14))


@settings(max_examples=by_effort(quick=10, usual=30, long=500), deadline=None)
@given(
    machines=st.lists(MACHINE, min_size=2, max_size=4),
    tokens=st.sampled_from([256, 1280, 4096]),
    frozen=st.sampled_from(["bf16", "int8", "nf4"]),
    offload=st.sampled_from(["none", "cpu"]),
    recomputes=st.booleans(),
)
@example([("new", 12, 14), ("new", 6, 14), ("old", 3.5, 14)], 4096, "nf4", "none", True)
@example([("new", 12, 14), ("new", 12, 1.8), ("new", 12, 3)], 4096, "nf4", "none", True)
@example([("new", 3, 14), ("new", 3, 14), ("new", 2.5, 14), ("new", 2.2, 14)], 256, "int8", "cpu", True)
def test_every_cut_passes_each_members_own_check(club, machines, tokens, frozen, offload, recomputes):
    offers = offers_of(machines)
    config = replace(
        club,
        model=replace(club.model, frozen=frozen),
        train=replace(club.train, seq_len=tokens, microbatch_size=1),
        local=replace(club.local, offload=offload, activation_checkpointing=recomputes),
    )
    cut = cut_stages(config, offers)
    if not isinstance(cut, Cut):
        assert cut.covered < 1
        return
    training = replace(config, layout=cut.layout, checkpoint=replace(config.checkpoint, url="/kept"))
    serving = replace(training, serve=replace(config.serve, only=True))
    for offer in (one for one in offers if one.name in cut.stages):
        assert own_shortage(training, offer, cut.stages[offer.name]) is None
        assert own_shortage(serving, offer, cut.stages[offer.name]) is None


@pytest.mark.parametrize(
    ("lack", "remedy"),
    [
        ({"has_4_bits": False}, "bitsandbytes"),
        ({"disk_bytes": GIB}, "disk"),
        ({"machine_bytes": GIB // 2}, "main memory"),
    ],
)
@pytest.mark.slow
def test_the_lobby_names_what_a_machine_lacks(club, lack, remedy):
    def outcome(**more):
        offers = [card("Olga", 4.5), card("Ada", 4.5, **more)]
        config = fitted_to(replace(club, model=replace(club.model, frozen="nf4")), offers, ())
        return cut_stages(config, offers)

    assert isinstance(outcome(), Cut)
    assert remedy in outcome(**lack).sentence and "Ada could hold more" in outcome(**lack).sentence


def test_the_offer_of_an_earlier_release_sets_no_further_limits():
    offer = {"name": "Ada", "person": "Ada", "device": "GPU", "memory_bytes": 8 * GIB, "flops": 2e13, "up_mbps": 20}
    sent = json.dumps({"credential": "", "trustee": "", "offer": offer | {"on_gpu": True}})
    assert Application.parse(sent.encode()).offer == card("Ada", 8)


@pytest.mark.slow
def test_this_machine_offers_its_disk_and_its_packages(club):
    offer = own_offer(replace(club, local=replace(club.local, device="cpu")), "Olga")
    assert offer.disk_bytes > 0 and offer.has_4_bits and not offer.downloads
    assert offer.machine_bytes is None and offer.memory_bytes > 0
