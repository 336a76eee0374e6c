"""A custom block gets what the built-in one has: tensor parallelism, ZeRO 3, document masks and serving."""

import dataclasses
import json

import numpy as np
import pytest
import torch
from torch import nn

from sharding.codecs.gradient_layout import gradient_layout
from sharding.generation import own_layers
from sharding.generation.batch import Batch, NewSequence
from sharding.generation.decoder import StageDecoder
from sharding.generation.generic_layers import ModuleWeights
from sharding.model import initial_values
from sharding.model.stage import build_stage, whole_model
from sharding.parallel import group
from sharding.parallel.group import TensorParallelGroup
from sharding.plan.partition import partition, stage_parameters, trained_parameters, whole_stage
from sharding.plan.tensor_split import held_share
from tessera.nn import Attention
from tests.api.blocks import BLOCKS, LLAMA, Meddling, Odd, Scaled, hybrid
from tests.sharding.generation.pipeline import answers, plain_answers, prompts_for, serving_engines
from tests.sharding.parallel.test_tensor_parallel import MODEL, error, in_one_process, on_ranks
from tests.sharding.support.ranks import run_ranks
from tests.sharding.support.threads import ThreadRanks

pytestmark = pytest.mark.slow
ALL = BLOCKS | {"odd": lambda: Odd}


@pytest.mark.parametrize(
    ("block", "changes"),
    [
        *((block, {}) for block in BLOCKS),
        ("meddling", {"family": "qwen2"}),
        ("meddling", {"family": "qwen3"}),
    ],
)
def test_tensor_parallel_ranks_have_the_loss_and_the_gradients_of_one_process(own, monkeypatch, block, changes):
    model = own(BLOCKS[block](), dataclasses.replace(MODEL, **changes))
    expected = in_one_process(model)
    for found in on_ranks(model, (2.0, 1.0), monkeypatch):
        assert found.loss == pytest.approx(expected.loss, rel=1e-6)
        torch.testing.assert_close(found.gradients, expected.gradients, rtol=1e-4, atol=1e-6)


def test_tensor_parallel_ranks_have_the_gradients_of_adapters_in_split_and_in_whole_layers(own, monkeypatch):
    usual = initial_values.initial_value  # B begins as zeros, which would give A no gradient
    monkeypatch.setattr(
        initial_values,
        "initial_value",
        lambda model, seed, name, shape: usual(model, seed, name.replace("_B", "_b"), shape),
    )
    # With larger adapters attention saturates, and fp32 is less exact than the bound even in one process.
    model = own(Meddling, dataclasses.replace(MODEL, lora_rank=2, lora_alpha=2, lora_targets=["all-linear"]))
    expected = in_one_process(model)
    assert {name.split(".")[2] for name in expected.gradients} == {"gated", "narrow", "plain"}
    for found in on_ranks(model, (2.0, 1.0), monkeypatch, lambda stage, rank: stage.requires_grad_()):
        found.gradients = {name: found.gradients[name] for name in expected.gradients}
        assert error(found, expected) < 1e-5


def test_ranks_split_only_the_layers_that_a_block_leaves_unchanged(own):
    model = own(Meddling, MODEL)
    whole = dict(whole_model(model, 0).named_parameters())
    half = build_stage(model, whole_stage(model), 0, group=TensorParallelGroup(0, (1.0, 1.0)))
    split = {
        name.split(".")[2] for name, one in half.layers.named_parameters("layers") if one.shape != whole[name].shape
    }
    assert split == {"gated", "plain"}
    held = sum(one.numel() for one in half.layers.parameters()) / (2 * sum(model.block_sizes))
    assert held_share(model, (1.0, 1.0)) == pytest.approx(held, abs=0.01)


@pytest.mark.parametrize("rank", [0, 2])
def test_plans_know_the_parameters_of_layers_that_differ_by_their_index(own, rank):
    model = own(hybrid, dataclasses.replace(LLAMA, num_layers=5, lora_rank=rank, lora_targets=["k_proj", "up_proj"]))
    assert model.custom.layers == (0, 1, 0, 1, 0)
    for spec in partition(model, 2):
        stage = build_stage(model, spec, 0)
        trained = [one.numel() for one in stage.parameters() if one.requires_grad]
        assert [rows * width for rows, width in gradient_layout(model, spec).tensors] == trained
        assert trained_parameters(model, spec) == sum(trained)
        assert stage_parameters(model, spec) == sum(one.numel() for one in stage.parameters())


class Around(nn.Module):
    """Does something around an `Attention`, which its masks and its cache do not cover."""

    def __init__(self, model, way):
        super().__init__()
        self.way = way
        self.attention = Attention(model)
        self.positions = nn.Parameter(torch.zeros(4096, 1))

    def forward(self, x):
        ways = {
            "nothing": lambda: self.attention(x),
            "twice": lambda: self.attention(self.attention(x)),
            "positions": lambda: self.attention(x + self.positions[: x.shape[1]]),
            "far shift": lambda: self.attention(x) + nn.functional.pad(x, (0, 0, 1000, 0))[:, :-1000],
            "capacity": lambda: self.attention(x) * (torch.arange(x[..., 0].numel()) < 600).view(*x.shape[:2], 1),
        }
        return x + ways[self.way]()


@pytest.mark.parametrize("way", ["nothing", "twice", "positions", "far shift", "capacity"])
def test_a_block_is_tokenwise_only_if_tokens_meet_nowhere_but_in_its_attention(own, monkeypatch, way):
    monkeypatch.setattr("sharding.custom_block.trials.PASS_FLOPS", 1)  # as for a large block
    assert own(Around, tokens=1024, way=way).custom.kind(0).is_tokenwise == (way == "nothing")


@pytest.mark.parametrize("block", ALL)
def test_a_masked_document_has_the_outputs_and_gradients_that_it_has_alone(own, block):
    """Another microbatch passes between the forward and the backward pass."""
    stage = whole_model(own(ALL[block](), dataclasses.replace(LLAMA, mask_documents=True, separator_id=0)), 0)
    tokens = np.array([[3, 4, 0, 5, 6, 7, 0, 8, 9], [1, 2, 3, 4, 5, 6, 7, 8, 9]])
    ids = torch.from_numpy(tokens[:, :-1])
    together = stage(ids, context=stage.context_of(tokens[:, 1:]))
    alone = torch.cat([stage(document[None]) for document in ids.flatten().split([2, 4, 2, 8])], 1).view_as(together)
    torch.testing.assert_close(together, alone)
    gradients = [torch.autograd.grad(one.square().mean(), list(stage.parameters())) for one in (together, alone)]
    torch.testing.assert_close(*gradients)


@pytest.mark.parametrize("block", ALL)
def test_stages_serve_what_whole_passes_without_a_cache_choose(own, block):
    model = own(ALL[block](), MODEL)
    prompts = prompts_for(model, 3, 12, 7)
    whole = whole_model(model, 0)
    expected = [list(prompt) for prompt in prompts]
    for text in expected * 6:
        text.append(int(whole(torch.tensor([text]))[0, -1].argmax()))
    expected = [text[-6:] for text in expected]
    assert answers(serving_engines(model, 2), prompts, 6) == expected == plain_answers(model, prompts, 6)


def test_a_served_block_has_the_narrow_boundaries_of_its_training(own):
    model = own(Scaled, MODEL)
    prompts = prompts_for(model, 3, 12)
    narrow = plain_answers(model, prompts, 6, kept={0: 8})
    assert answers(serving_engines(model, 2, {0: 8}), prompts, 6) == narrow != plain_answers(model, prompts, 6)


def test_tensor_parallel_ranks_serve_a_copied_cache_that_is_rolled_back(own, monkeypatch):
    model = own(hybrid, MODEL)
    whole = whole_model(model, 0)
    first, second = prompts_for(model, 9, 4)
    ranks = ThreadRanks(2)
    for module in (group, own_layers):
        monkeypatch.setattr(module, "dist", ranks)

    def rank(number):
        shares = TensorParallelGroup(number, (1.0, 1.0))
        weights = ModuleWeights(model, whole_stage(model), shares, "cpu")
        for name, values in whole.named_parameters():
            weights.load(name, values.detach())
        decoder = StageDecoder(model, whole_stage(model), "fp32", shares, "cpu", {})
        begun = Batch(opened=(NewSequence(0, 9, 9),), pieces=((0, 9),), ids=np.array(first, np.int32))
        copied = Batch(0, (), (NewSequence(1, 9, 9, source=0),), ((1, 4),), np.array(second, np.int32), starts=(5,))
        return [int(decoder.run(batch, weights)[0]) for batch in (begun, copied)]

    expected = whole(torch.tensor([first, first[:5] + second]))[:, -1].argmax(-1).tolist()
    assert ranks.all(rank) == [expected] * 2


@pytest.mark.connected
def test_two_ranks_have_plain_torchs_gradients_with_auxiliary_losses_and_with_zero_3(tmp_path):
    """With ZeRO 3, the ranks use other experts, and no gathered weight stays in memory until the backward pass."""
    for rank in run_ranks("tests.api.block_ranks", 2, [str(tmp_path)]):
        for case, found in rank.items():
            assert found["error"] < 1e-5 and not found["kept_weights"], (case, json.dumps(found))
