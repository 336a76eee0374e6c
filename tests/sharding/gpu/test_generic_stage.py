"""Stages of transformers' modules mix up neither devices nor types, with the settings that a club's cards have."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.families.chain import Chain, answer
from benchmarks.families.equality import LORA, STEPS, config_for
from tests.sharding.generic.conftest import in_own_folder  # noqa: F401 (a fixture)
from tests.sharding.generic.models import write_model
from tests.sharding.gpu.processes import on_gpus

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]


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
