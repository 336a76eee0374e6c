"""Stages of transformers' modules mix up neither devices nor types, with the settings that a club's cards have."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from benchmarks.devices.host_work import decoding_counts, tiny_model
from benchmarks.devices.pretended_gpu import Card
from benchmarks.families.chain import Chain, answer
from benchmarks.families.equality import LORA, STEPS, config_for
from sharding.engine.host_stash import HostStash
from sharding.model.interface import PassContext
from sharding.model.stage import build_stage
from sharding.plan.partition import partition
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


def on_a_card(gpu, rank, rendezvous, gemma, mixtures):
    found = {}
    with gpu.counting() as found["gemma"]:
        found["texts"] = passes(gpu, gemma), passes(gpu, gemma, PACKED)
        found["requests"] = decoding_counts(gpu, gemma, (1, 8))
    for model in mixtures:
        with gpu.counting() as counts:
            found[model.frozen] = passes(gpu, model), counts
    (found["experts"],) = decoding_counts(gpu, mixtures[0], (8,))
    return found


@pytest.fixture(scope="module")
def old_card(tmp_path_factory):
    """Return the models and what an old card has done with them. One process saves importing transformers twice."""
    gemma = tiny_model("gemma3", tmp_path_factory.mktemp("gemma"))
    sizes = {"num_experts": 32, "num_local_experts": 32, "num_experts_per_tok": 4, "num_hidden_layers": 2}
    mixture = tiny_model("qwen3_moe", tmp_path_factory.mktemp("experts"), **sizes)
    mixtures = [replace(mixture, frozen=frozen) for frozen in ("nf4", "int8", "bf16", "model")]
    return gemma, mixtures, on_gpus(on_a_card, gemma, mixtures, card=OLD_CARD)[0]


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
    layers, of_experts, of_attention = 2, 3, 4
    assert found["experts"].calls["bmm"] == layers * of_experts
    assert found["experts"].calls["dequantize_4bit"] == layers * (of_experts + of_attention)
