"""The layout that the control process computes without torch is that of the engine's vector."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sharding.codecs.gradient_layout import gradient_layout
from sharding.config import CodecConfig, ModelConfig
from sharding.engine.stage_codecs import StageCodecs
from sharding.model.stage import build_stage
from sharding.plan.partition import partition

MODEL = ModelConfig(hidden_size=96, num_layers=4, num_heads=4, num_kv_heads=2, intermediate_size=200, vocab_size=50)


@pytest.mark.parametrize("family", ["llama", "qwen2", "qwen3"])
@pytest.mark.parametrize("lora", [{}, {"lora_rank": 3}, {"lora_rank": 2, "lora_targets": ["down_proj", "k_proj"]}])
def test_the_layout_is_that_of_the_module_and_its_codecs(family, lora):
    model, codec = replace(MODEL, family=family, **lora), CodecConfig("transform")
    for stage in partition(model, 3):
        layout, module = gradient_layout(model, stage, codec), build_stage(model, stage, 0, "meta")
        assert [rows * width for rows, width in layout.tensors] == [
            one.numel() for one in module.parameters() if one.requires_grad
        ]
        assert layout.sums == sum(one.shape[0] for one in StageCodecs(codec, model, stage, "", "cpu").slices.values())
