"""`local.dtype=auto` takes bf16 on a processor only where that is measured to be much faster."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from benchmarks.large.shapes import write_model
from sharding.config import ModelConfig
from sharding.engine.device_choice import prepare_device
from sharding.generation.drafting import load_draft_model
from sharding.generation.products import Product
from sharding.local_config import LocalConfig
from sharding.measurement import processor_type

WIDE = ModelConfig(hidden_size=2048, lora_rank=16)


@pytest.fixture
def chosen(monkeypatch):
    """Return the type for a processor whose clock makes a product in bf16 so many times as fast."""

    def choose(speed, model=WIDE, dtype="auto", decodes=None, *, has_instructions=True):
        clock = itertools.accumulate(itertools.cycle([0, speed, 0, 1]))
        monkeypatch.setattr(processor_type, "perf_counter", lambda: next(clock))
        monkeypatch.setattr(processor_type, "has_bf16_instructions", lambda: has_instructions)
        processor_type.is_faster_in_bf16.cache_clear()
        return prepare_device("cpu", LocalConfig(dtype=dtype), "fp32", model, decodes).compute_type

    for name in ("TRAINING_SIZES", "DECODING_SIZES"):
        monkeypatch.setattr(processor_type, name, (getattr(processor_type, name)[0], 32, 32))
    yield choose
    processor_type.is_faster_in_bf16.cache_clear()


@pytest.mark.parametrize("decodes", [None, Product])
def test_bf16_has_to_be_much_faster(chosen, decodes):
    assert [chosen(speed, decodes=decodes) for speed in (0.1, 1.2, 3)] == ["fp32", "fp32", "bf16"]


def test_nothing_else_leaves_fp32(chosen):
    assert chosen(3, has_instructions=False) == chosen(3, dtype="model") == "fp32"
    assert chosen(3, replace(WIDE, lora_rank=0)) == chosen(3, replace(WIDE, hidden_size=576)) == "fp32"


def test_a_wide_model_is_served_in_bf16_also_without_lora(chosen):
    assert chosen(3, replace(WIDE, lora_rank=0), decodes=Product) == "bf16"
    assert chosen(3, replace(WIDE, hidden_size=576), decodes=Product) == "fp32"


def test_a_draft_model_stays_in_fp32_for_its_products_in_8_bits(tmp_path, monkeypatch):
    monkeypatch.setattr("sharding.engine.device_choice.BF16_WIDTH", 0)
    monkeypatch.setattr("sharding.engine.device_choice.is_faster_in_bf16", lambda decodes: True)
    source = write_model(
        tmp_path, ModelConfig(vocab_size=256, hidden_size=64, num_layers=1, intermediate_size=64, max_positions=64)
    )
    small = load_draft_model(str(source), LocalConfig(device="cpu", dtype="auto"))
    assert small.computes_on.compute_type == "fp32"
    assert prepare_device("cpu", LocalConfig(dtype="auto"), "fp32", small.spec.model, Product).compute_type == "bf16"
