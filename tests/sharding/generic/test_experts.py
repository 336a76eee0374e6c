"""Trained experts are computed as grouped products, and get the gradients of transformers' loop over the experts."""

from __future__ import annotations

import copy
from dataclasses import replace

import numpy as np
import pytest
import torch

from benchmarks.families import plain
from benchmarks.families.equality import STEPS, config_for
from sharding.accelerators import CPU
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.generic.experts import is_fused
from sharding.model.stage import build_stage, whole_model
from sharding.parallel import grouped_linear
from sharding.parallel.group import RankGroup
from sharding.plan.partition import whole_stage
from sharding.pretrained.weights import PretrainedWeights
from sharding.sections import Sections
from sharding.train_config import ScheduleName
from tests.sharding.generic.models import model_of, write_model

pytestmark = pytest.mark.slow
# The first and the last of the four experts get no token.
CHOSEN = torch.tensor([[1, 2], [2, 1], [1, 2], [2, 1], [2, 1]])


@pytest.fixture(params=[False, True], ids=["loop", "grouped_mm"])
def with_kernel(request, monkeypatch):
    """As on some GPUs, the kernel does not write the weight gradient of an expert without rows."""
    usual = torch.nn.functional.grouped_mm

    def grouped_mm(left, right, *, offs):
        result = usual(left, right, offs=offs)
        if result.ndim == 3:
            result[offs.diff(prepend=offs.new_zeros(1)) == 0] = torch.nan
        return result

    monkeypatch.setattr(torch.nn.functional, "grouped_mm", grouped_mm)
    monkeypatch.setattr(CPU, "groups_products", lambda: request.param)


def passes(module):
    generator = torch.Generator().manual_seed(0)
    x, direction = torch.randn(2, 5, 32, generator=generator)
    weights = torch.rand(CHOSEN.shape, generator=generator)
    y = module(x.requires_grad_(), CHOSEN, weights.requires_grad_())
    y.backward(direction)
    return y.detach(), x.grad, weights.grad


def fused_gradient(ours, name, is_transposed):
    """Return the gradient of one of transformers' tensors, from those of each expert's matrices."""
    if name.endswith("_bias"):
        return ours.get_parameter(name).grad
    parts = [part for own, part in ours.named_children() if own.rpartition("_")[0] == name]
    gradient = torch.cat([torch.stack([layer.weight.grad for layer in part]) for part in parts], 1)
    return gradient.mT if is_transposed else gradient


@pytest.mark.usefixtures("with_kernel")
@pytest.mark.parametrize("family", ["qwen3_moe", "mixtral", "gpt_oss", "nemotron_h"])
def test_outputs_and_gradients_are_those_of_transformers_and_zero_for_an_expert_without_tokens(family):
    folder = write_model(family, **({"num_hidden_layers": 6} if family == "nemotron_h" else {}))
    models = whole_model(model_of(folder), 0), plain.whole_model(folder)
    ours, theirs = (next(filter(is_fused, model.modules())) for model in models)
    theirs.config._experts_implementation = "eager"
    again = copy.deepcopy(ours)
    found = passes(ours)
    torch.testing.assert_close(found, passes(theirs.requires_grad_()))
    for name, parameter in theirs.named_parameters():
        gradient = fused_gradient(ours, name, theirs.is_transposed)
        torch.testing.assert_close(gradient, parameter.grad)
        assert gradient[1].any() and not gradient[[0, 3]].any()
    torch.testing.assert_close(passes(again), found, rtol=0, atol=0)


@pytest.mark.usefixtures("one_rank", "with_kernel")
@pytest.mark.parametrize(("zero", "recomputes"), [(1, False), (3, False), (3, True)])
def test_the_engine_sums_the_gradients_of_torch_and_counts_a_repeated_microbatch_once(zero, recomputes):
    config = config_for(write_model("qwen3_moe", num_experts=32, num_local_experts=32), "model.expert_balance=0")
    local = replace(config.local, zero_stage=zero, activation_checkpointing=recomputes)
    config = replace(config, local=local, train=replace(config.train, schedule=ScheduleName.ZERO_BUBBLE))
    engine = StageEngine(EngineSpec(**Sections.taken_from(config), stage=whole_stage(config.model)))

    def gradient(step, order):
        engine.discard()  # the sums keep their values, which must not count
        for index in order:
            ids, labels = STEPS[step][index]
            engine.loss((0, index), ids.numpy(), labels.numpy(), 1.0)
        return engine.export_gradient().copy()

    first = gradient(0, (0, 1))
    gradient(1, (0, 1))
    assert np.array_equal(gradient(0, (0, 1, 1)), first)
    whole = whole_model(config.model, 0)
    loss = sum(whole(ids, None, labels) for ids, labels in STEPS[0])
    wanted = torch.autograd.grad(loss, list(whole.parameters()), materialize_grads=True)
    assert any(one.ndim == 2 and not one.any() for one in wanted), "some expert has no token"
    torch.testing.assert_close(torch.from_numpy(first), torch.cat([one.flatten() for one in wanted]))


@pytest.mark.parametrize("settings", [{}, {"lora_rank": 4, "frozen": "int8"}], ids=["trained", "frozen"])
def test_an_expert_parallel_rank_reads_only_its_own_experts(settings, monkeypatch):
    model = model_of(write_model("qwen3_moe"), **settings)
    read = []
    usual = PretrainedWeights.stored
    monkeypatch.setattr(PretrainedWeights, "stored", lambda *given: read.append(given[1]) or usual(*given))
    build_stage(model, whole_stage(model), 0, expert_ranks=RankGroup(1, (1.0, 1.0)))
    assert {name.split(".")[-2] for name in read if ".experts." in name} == {"2", "3"}


def test_weights_are_stacked_without_a_copy_only_if_they_lie_in_a_row():
    flat = torch.randn(8 + 3 * 32)
    in_a_row = list(flat[8:].view(3, 4, 8))
    misaligned = list(flat[1:97].view(3, 4, 8))
    view = grouped_linear._as_one_tensor(in_a_row)
    assert view.data_ptr() == in_a_row[0].data_ptr() and torch.equal(view, torch.stack(in_a_row))
    for weights in (in_a_row[::-1], [in_a_row[0], in_a_row[2]], misaligned, [one.clone() for one in in_a_row]):
        assert grouped_linear._as_one_tensor(weights) is None


@pytest.mark.usefixtures("with_kernel")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_first_gradients_overwrite_all_sums_and_later_ones_are_added_in_fp32(dtype):
    rows = grouped_linear.SortedRows(torch.tensor([1, 1, 3]), range(4))
    x, g = torch.arange(48).view(2, 3, 8).remainder(5).to(dtype)
    sums = torch.full((4, 8, 8), torch.nan)
    for to_zero in (True, False):
        grouped_linear.add_weight_gradients(x, g, rows, sums, to_zero)
    once = [g[own].T @ x[own] for own in (slice(0), slice(2), slice(0), slice(2, 3))]
    assert torch.equal(sums, 2 * torch.stack(once).float())
