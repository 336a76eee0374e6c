"""Stages of transformers' modules compute what transformers does, in training and in serving."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from benchmarks.families import plain
from benchmarks.families.equality import IDS, compare, relative_error
from sharding.codecs.gradient_layout import gradient_layout
from sharding.generation.generic_layers import ModuleLayers, ModuleWeights
from sharding.generation.layers import Span
from sharding.generic import experts
from sharding.model.initial_values import InitialValues
from sharding.model.interface import PassContext
from sharding.model.loading import frozen_layers
from sharding.model.stage import build_stage, whole_model
from sharding.parallel.frozen import bitsandbytes_operators
from sharding.parallel.group import ALONE
from sharding.plan import loss_chunks
from sharding.plan.partition import partition, trained_parameters, whole_stage
from tests.sharding.generic.models import model_of, write_model

pytestmark = pytest.mark.slow
LORA = {"lora_rank": 2, "lora_targets": ["all-linear"]}


@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize("family", ["qwen3_5_moe", "gemma4", "gpt_oss", "gpt2"])
def test_logits_losses_tokens_and_exports_are_those_of_transformers(family, tmp_path):
    outcome = compare(str(write_model(family)), tmp_path / "work")
    assert outcome.is_equal, (outcome.refusal, outcome.errors)
    assert outcome.learned > 1e-3


@pytest.mark.parametrize("settings", [{}, LORA | {"trained_tokens": [5]}], ids=["all weights", "lora"])
def test_processes_without_torch_know_the_order_and_size_of_every_trained_tensor(settings):
    model = model_of(write_model("gpt_oss"), **settings)
    for spec in partition(model, 2):
        sizes = [one.numel() for one in build_stage(model, spec, 0, "meta").parameters() if one.requires_grad]
        assert sizes == [rows * width for rows, width in gradient_layout(model, spec).tensors]
        assert sum(sizes) == trained_parameters(model, spec)


def test_fused_experts_in_4_bits_have_the_values_that_bitsandbytes_gives_each_expert():
    folder, operators = write_model("gpt_oss"), bitsandbytes_operators()
    ours, theirs = whole_model(model_of(folder, frozen="nf4", **LORA), 0), plain.whole_model(folder)
    unrounded = plain.logits_of(theirs, IDS)
    for name, one in theirs.state_dict().items():
        for matrix in one.mT if one.ndim == 3 else [one] * name.endswith("_proj.weight"):
            codes, scales = operators.quantize_4bit(matrix.contiguous(), 64, "nf4", torch.uint8)
            matrix.copy_(operators.dequantize_4bit(codes, scales, 64, "nf4", matrix.shape, torch.float32))
    assert relative_error(ours(IDS), plain.logits_of(theirs, IDS)) < 1e-5 < 0.01 < relative_error(ours(IDS), unrounded)
    held = sum(one.frozen.nbytes for name, one in frozen_layers(ours).items() if "experts" in name)
    assert held / sum(one.numel() for one in theirs.parameters() if one.ndim == 3) == 0.5625


def test_a_stage_in_bf16_does_not_round_what_chooses_the_experts():
    folder = write_model("deepseek_v4")
    ours, theirs = whole_model(model_of(folder, dtype="bf16"), 0), plain.whole_model(folder).model.layers
    assert torch.equal(ours.layers["2"].mlp.gate.e_score_correction_bias, theirs[2].mlp.gate.e_score_correction_bias)
    assert torch.equal(ours.layers["0"].mlp.gate.tid2eid, theirs[0].mlp.gate.tid2eid)
    assert ours(IDS).isfinite().all()


def test_packed_texts_have_the_logits_of_separate_ones_unless_the_model_says_that_it_cannot_pack():
    for family, can_pack in (("gemma4", True), ("qwen3_5_moe", False)):
        model = model_of(folder := write_model(family))
        x, context = IDS.view(1, -1), PassContext(positions=torch.arange(IDS.shape[1]).repeat(1, 2))
        for spec in partition(model, 2):
            x = build_stage(model, spec, 0)(x, context=context)
        error = relative_error(x.view(*IDS.shape, -1), plain.logits_of(plain.whole_model(folder), IDS))
        assert model.can_pack == (error < 1e-5) == can_pack


def test_the_loss_of_capped_logits_is_the_same_in_chunks(monkeypatch):
    monkeypatch.setattr(loss_chunks, "chunk_tokens", lambda *_: 5)
    stage, labels = whole_model(model_of(write_model("gemma4")), 0), IDS.where(IDS % 3 > 0, ~IDS)
    losses = stage(IDS, None, labels), stage.mean_loss(stage(IDS), labels)
    torch.testing.assert_close(*((one, torch.autograd.grad(one, stage.head.weight)) for one in losses))


@torch.no_grad()
def test_a_copied_cache_goes_back_beyond_its_window_and_the_base_model_has_no_adapters():
    model = replace(model_of(folder := write_model("gemma4")), trained_tokens=[int(IDS[0, 0])], **LORA)
    weights, layers, theirs = (
        ModuleWeights(model, whole_stage(model), ALONE, "cpu"),
        ModuleLayers(),
        plain.whole_model(folder),
    )
    weights.load_frozen(InitialValues(model, 0))
    for name in weights.trained:
        weights.tensors[name].fill_(0.1)

    def error(held, slot, first, ids):
        rows = layers.forward(held, [Span(slot, slice(0, len(ids) - first), first, ids.tolist())], ids[first:], None)
        return relative_error(layers.logits(held, rows), plain.logits_of(theirs, ids[None])[0, first:])

    assert error(weights.base(), 0, 0, IDS[0, :11]) < 1e-5
    layers.copy(0, 1, 5)
    assert error(weights.base(), 1, 5, torch.cat((IDS[0, :5], IDS[1]))) < 1e-5
    assert error(weights.base(), 0, 11, IDS[0]) < 1e-5
    assert error(weights, 2, 0, IDS[0]) > 0.01


def test_llama_4_decodes_a_token_with_its_chosen_experts_alone(monkeypatch):
    model = whole_model(model_of(write_model("llama4_text"), **LORA), 0)
    expected = model(ids := torch.tensor([[7]]))
    rows = []
    usual = experts._by_expert
    monkeypatch.setattr(experts, "_by_expert", lambda *given: rows.append(given[2].counts) or usual(*given))
    with torch.no_grad():
        torch.testing.assert_close(model(ids), expected)
    assert rows and all(0 < sum(one) < len(one) for one in rows)
