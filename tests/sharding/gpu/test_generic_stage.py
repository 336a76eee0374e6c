"""Stages of transformers' modules mix up neither devices nor types, with the settings that a club's cards have."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

from benchmarks.devices.host_work import WIDE_EXPERTS, decoding_counts, expert_bytes, tiny_model
from benchmarks.devices.pretended_gpu import Card
from benchmarks.families.chain import Chain, answer
from benchmarks.families.equality import LORA, STEPS, config_for
from sharding.engine.host_stash import HostStash
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Batch, NewSequence
from sharding.generation.engine import ServingEngine
from sharding.generation.pooled_cache import _PooledLayer
from sharding.local_config import LocalConfig
from sharding.model.interface import PassContext
from sharding.model.stage import build_stage
from sharding.plan.partition import partition, whole_stage
from tests.sharding.generic.conftest import in_own_folder  # noqa: F401 (a fixture)
from tests.sharding.generic.models import write_model
from tests.sharding.gpu.processes import on_gpus

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
OLD_CARD = Card("RTX 2070", (7, 5), 8 << 30, has_backward_thread=True)


def train_and_answer(gpu, rank, rendezvous, config):
    chain = Chain(config)
    return [chain.step(step) for step in STEPS[:2]], answer(chain.serving(), [5, 6, 7], 2)


def test_a_card_in_bf16_has_the_losses_of_a_cpu():
    settings = ("model.frozen=bf16", "local.activation_checkpointing=true", "layout.stages=2")
    config = config_for(write_model("qwen3_5_moe"), *LORA, *settings)
    [(losses, tokens)] = on_gpus(
        train_and_answer, replace(config, local=replace(config.local, device="cuda", dtype="bf16"))
    )
    chain = Chain(config)
    assert losses == pytest.approx([chain.step(step) for step in STEPS[:2]], abs=0.03)
    assert len(tokens) == 2 and min(tokens) >= 0


def passes(gpu, model, positions=None):
    """Return the output and the adapters' gradients of the first of two stages, on a card that is nearly full."""
    device = "cpu" if gpu is None else "cuda"
    stage = build_stage(model, partition(model, 2)[0], 0, device)
    ids = (torch.arange(57)[None] * 7 % 200).to(device)
    context = PassContext(positions=None if positions is None else torch.tensor([positions]).to(device))
    with HostStash(stage, device, free=lambda device: 0.0).during_forward():
        y = stage(ids, None, None, context)
    gradients = torch.autograd.grad(y.square().sum(), [one for one in stage.parameters() if one.requires_grad])
    return torch.cat([one.detach().flatten() for one in (y, *gradients)]).cpu().numpy()


PACKED = [*range(30), *range(27)]


def gathered_tokens(model):
    """Return how many keys each layer gathers for the token after a prompt of 200."""
    engine = ServingEngine(EngineSpec(model=model, stage=whole_stage(model), local=LocalConfig(device="cuda")), {})
    engine.generate(Batch(opened=(NewSequence(0, 200, 209),), pieces=((0, 200),), ids=np.ones(200, np.int32)))
    update, counts = _PooledLayer.update, []

    def counted(*given, **named):
        keys, values = update(*given, **named)
        counts.append(keys.untyped_storage().nbytes() // keys[:, :, 0].nbytes)
        return keys, values

    with mock.patch.object(_PooledLayer, "update", counted):
        engine.generate(Batch(pieces=((0, 1),), ids=np.ones(1, np.int32)))
    return counts


def on_a_card(gpu, rank, rendezvous, gemma, mixtures, wide):
    found = {}
    with gpu.counting() as found["gemma"]:
        found["texts"] = passes(gpu, gemma), passes(gpu, gemma, PACKED)
        found["requests"] = decoding_counts(gpu, gemma, (1, 8))
    for model in mixtures:
        with gpu.counting() as counts:
            found[model.frozen] = passes(gpu, model), counts
    found["expert bytes"] = expert_bytes(gpu, wide)
    found["gathered"] = gathered_tokens(gemma)
    return found


@pytest.fixture(scope="module")
def old_card(tmp_path_factory):
    """Return the models and what an old card has done with them. One process saves importing transformers twice."""
    gemma = tiny_model("gemma3", tmp_path_factory.mktemp("gemma"))
    sizes = {"num_experts": 32, "num_local_experts": 32, "num_experts_per_tok": 4, "num_hidden_layers": 2}
    mixture = tiny_model("qwen3_moe", tmp_path_factory.mktemp("experts"), **sizes)
    mixtures = [replace(mixture, frozen=frozen) for frozen in ("nf4", "int8", "bf16", "model")]
    wide = tiny_model("qwen3_moe", tmp_path_factory.mktemp("wide"), "nf4", **WIDE_EXPERTS)
    return gemma, mixtures, on_gpus(on_a_card, gemma, mixtures, wide, card=OLD_CARD)[0]


def test_an_old_and_full_card_fuses_attention_and_keeps_masks_aligned(old_card):
    gemma, _, found = old_card
    for results, positions in zip(found["texts"], (None, PACKED), strict=True):
        assert results == pytest.approx(passes(None, gemma, positions), abs=1e-4, rel=1e-3)
    assert found["gemma"].unfused_attention == found["gemma"].outer_products == 0


def test_eight_requests_take_hardly_more_operations_than_one(old_card):
    one, eight = old_card[2]["requests"]
    assert eight.operations <= 1.3 * one.operations


def test_experts_in_groups_give_the_results_of_single_ones_with_few_products(old_card):
    _, mixtures, found = old_card
    for model in mixtures:
        results, counts = found[model.frozen]
        assert results == pytest.approx(passes(None, model), abs=1e-5, rel=1e-3)
        assert 6 <= counts.calls["bmm"] <= 18, "three matrices, two passes, and at most three groups"


def test_a_decoded_token_reads_each_weight_of_its_experts_once(old_card):
    alone, in_groups = old_card[2]["expert bytes"]
    assert alone <= 1.0 and in_groups > 5


def test_a_layer_with_a_window_copies_no_more_than_its_window(old_card):
    gemma, _, found = old_card
    labels = [gemma.generic.kind(layer).label for layer in range(gemma.num_layers)]
    assert set(labels) == {"sliding_attention", "full_attention"}
    assert found["gathered"] == [4 if one == "sliding_attention" else 201 for one in labels]
