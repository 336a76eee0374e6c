"""Stages that batch their sequences write what the plain model writes."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from sharding.config import ModelConfig, OptimizerConfig
from sharding.generation.copies import CommitCopies
from sharding.local_config import LocalConfig
from sharding.sampling.rule import NOT_FINITE, SamplingRule
from sharding.sampling.token_choice import choose_tokens
from tests.sharding.generation.pipeline import answers, plain_answers, prompts_for, serving_engines
from tests.sharding.support.engines import build_engine
from tests.sharding.support.engines import one_rank as one_rank

MODEL = ModelConfig(vocab_size=96, hidden_size=32, num_layers=4, num_heads=4, num_kv_heads=2, intermediate_size=48)
PROMPTS = prompts_for(MODEL, 1, 2, 11, 70)
VARIANTS = {
    "llama": {},
    "qwen2": {"family": "qwen2", "rope_scaling": "yarn", "rope_factor": 4.0, "rope_original_positions": 32},
    "qwen3": {"family": "qwen3", "head_dim": 16, "num_kv_heads": 1},
    "lora": {"lora_rank": 2, "lora_targets": ["q_proj", "v_proj", "up_proj", "down_proj"]},
    "trained rows": {"lora_rank": 2, "trained_tokens": list(range(0, 96, 3))},
}


def with_random_state(engines):
    """Load values into norms, biases and adapters, too; return them by parameter."""
    generator, values = torch.Generator().manual_seed(0), {}
    for engine in engines:
        state = [(one, torch.randn(one.shape, generator=generator) * 0.3) for one in engine.state_inventory()]
        engine.load_named_state(state)
        values |= {one.name.removeprefix("model."): value for one, value in state}
    return values


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.slow
def test_each_family_answers_as_the_plain_model(variant):
    model = replace(MODEL, **VARIANTS[variant])
    engines = serving_engines(model, 3)
    answers(engines, PROMPTS[:1], 1)  # what this prepares must see the state that is loaded later
    expected = plain_answers(model, PROMPTS, 8, values=with_random_state(engines))
    assert answers(engines, PROMPTS, 8) == answers(engines, PROMPTS, 8, piece=40) == expected
    assert len({token for answer in expected for token in answer}) > 4


@pytest.mark.parametrize("stages", [1, 2, 4])
@pytest.mark.slow
def test_boundaries_of_transform_stay_a_part_of_the_model_in_any_layout(stages):
    kept = {0: 8, 1: 16}
    expected = plain_answers(MODEL, PROMPTS, 8, kept=kept)
    assert answers(serving_engines(MODEL, stages, kept), PROMPTS, 8, piece=2) == expected
    assert expected != plain_answers(MODEL, PROMPTS, 8)


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_replicas_that_compute_with_unlike_types_have_one_state_without_moments(dtype):
    model = replace(MODEL, dtype=dtype)
    (first,), (second,) = (serving_engines(model, 1, local=LocalConfig(dtype=one)) for one in ("bf16", "fp32"))
    before = second.parameter_hash()
    with_random_state([first])
    second.load_named_state(first.named_state())
    assert second.parameter_hash() == first.parameter_hash() != before
    assert {one.name.partition(".")[0] for one in first.state_inventory()} == {"model"}
    assert len(answers([first], PROMPTS, 2)) == len(PROMPTS)
    with pytest.raises(ValueError, match="lacks 1 tensors"):
        second.load_named_state(list(first.named_state())[1:])


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (SamplingRule(1.0), [0.5, 0.3, 0.15, 0.05]),
        (SamplingRule(0.5), np.array([25, 9, 2.25, 0.25]) / 36.5),
        (SamplingRule(1.0, top_p=0.7), [0.625, 0.375, 0, 0]),
        (SamplingRule(1.0, top_k=3), np.array([0.5, 0.3, 0.15, 0]) / 0.95),
        (SamplingRule(1e-300), [1, 0, 0, 0]),
    ],
)
def test_tokens_are_drawn_with_their_probabilities(rule, expected):
    logits = torch.tensor([0.5, 0.3, 0.15, 0.05]).log().expand(600, -1)
    drawn = choose_tokens(logits, [rule] * 600, range(600))
    assert np.bincount(drawn, minlength=4) / 600 == pytest.approx(expected, abs=0.05)


def test_a_token_depends_only_on_its_logits_its_seed_and_its_position():
    logits = torch.randn(1000, generator=torch.Generator().manual_seed(0)).expand(20, -1)
    rules = [SamplingRule(1.0, 0.9, seed=7)] * 20
    drawn = choose_tokens(logits, rules, range(20))
    assert choose_tokens(logits[:5] * (1 + 1e-6), rules[:5], range(15, 20)) == drawn[15:]
    assert choose_tokens(logits, [SamplingRule(1.0, 0.9, seed=8)] * 20, range(20)) != drawn
    assert choose_tokens(torch.tensor([[0.0, float("nan")]]), rules[:1], [0]) == [NOT_FINITE]


@pytest.mark.slow
@pytest.mark.usefixtures("one_rank")
def test_copies_of_adapters_keep_their_commit_and_share_the_frozen_weights():
    model = replace(MODEL, **VARIANTS["lora"])
    engine, commits = build_engine(OptimizerConfig(lr=0.5, warmup_steps=0), model=model), []
    copies, ids = CommitCopies(engine, {}), np.array([PROMPTS[2]], np.int32)
    for step in range(2):
        engine.loss((step, 0), ids, ids, 1.0)
        engine.apply(engine.export_gradient(), 1.0, step)
        copies.keep(range(step + 1))
        commits.append(plain_answers(model, PROMPTS[:3], 4, values=dict(engine.full_parameters())))
    assert [answers([copies], PROMPTS[:3], 4, version=step) for step in range(2)] == commits
    assert commits[0] != commits[1]
    assert len({one.embedding.data_ptr() for one in copies._copies.values()}) == 1
