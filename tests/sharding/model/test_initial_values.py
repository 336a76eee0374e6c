"""Initial values of parameters, and which parameters a stage has."""

from __future__ import annotations

import dataclasses

import pytest
import torch

from sharding.config import ModelConfig
from sharding.model.initial_values import initial_value
from sharding.model.stage import build_stage, whole_model
from sharding.plan.partition import partition

MODEL = ModelConfig(vocab_size=30, hidden_size=8, num_layers=2, num_heads=2, num_kv_heads=1, intermediate_size=6)
WIDE = torch.Size((400, 100))


@pytest.mark.parametrize(
    ("name", "layers", "deviation"),
    [
        ("embedding.weight", 8, 1.0),
        ("layers.0.attention.q.weight", 8, 0.1),  # 1 / sqrt(100 inputs)
        ("layers.0.ffn.gate.weight", 8, 0.1),
        ("head.weight", 8, 0.1),
        ("layers.0.attention.out.weight", 8, 0.025),  # 0.1 / sqrt(2 * 8)
        ("layers.0.ffn.down.weight", 8, 0.025),
        ("layers.0.ffn.down.weight", 2, 0.05),  # 0.1 / sqrt(2 * 2)
    ],
)
def test_initial_matrices_have_the_standard_deviation_of_their_role(name: str, layers: int, deviation: float) -> None:
    value = initial_value(dataclasses.replace(MODEL, num_layers=layers), 3, name, WIDE)
    assert value.dtype == torch.float32 and value.shape == WIDE
    assert value.std().item() == pytest.approx(deviation, rel=0.02)
    assert abs(value.mean().item()) < deviation / 50


def test_initial_vectors_are_ones() -> None:
    assert torch.equal(initial_value(MODEL, 3, "norm.weight", torch.Size((5,))), torch.ones(5))


def test_initial_values_depend_only_on_seed_and_name() -> None:
    def value(seed: int, name: str) -> torch.Tensor:
        return initial_value(MODEL, seed, name, torch.Size((4, 4)))

    same = value(3, "layers.0.attention.q.weight")
    assert torch.equal(value(3, "layers.0.attention.q.weight"), same)
    for seed, name in ((4, "layers.0.attention.q.weight"), (3, "layers.1.attention.q.weight"), (33, "head.weight")):
        assert not torch.equal(value(seed, name), same)


def test_a_stage_has_only_its_own_parameters() -> None:
    first, last = (build_stage(MODEL, stage, 0) for stage in partition(MODEL, 2))
    names = [set(dict(stage.named_parameters())) for stage in (first, last)]
    assert {"embedding.weight", "layers.0.ffn.up.weight"} <= names[0] and not names[0] & {"norm.weight", "head.weight"}
    assert {"norm.weight", "head.weight", "layers.1.ffn.up.weight"} <= names[1]
    assert names[0] | names[1] == set(dict(whole_model(MODEL, 0).named_parameters()))
    assert first(torch.tensor([[1, 2]])).shape == (1, 2, 8)
    assert last(torch.zeros(1, 2, 8)).shape == (1, 2, 30)


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_a_model_has_the_configured_dtype(dtype: str) -> None:
    model = dataclasses.replace(MODEL, dtype=dtype)
    stage = whole_model(model, 0)
    wanted = torch.float32 if dtype == "fp32" else torch.bfloat16
    assert {parameter.dtype for parameter in stage.parameters()} == {wanted}
    expected = initial_value(model, 0, "head.weight", torch.Size((30, 8))).to(wanted)
    assert torch.equal(dict(stage.named_parameters())["head.weight"], expected)


def test_a_model_on_the_meta_device_has_shapes_and_no_values() -> None:
    stage = whole_model(MODEL, 0, device="meta")
    assert {parameter.device.type for parameter in stage.parameters()} == {"meta"}
    assert stage.head is not None and stage.head.weight.shape == (30, 8)


def test_an_invalid_model_is_not_built() -> None:
    with pytest.raises(ValueError, match="does not divide"):
        whole_model(dataclasses.replace(MODEL, num_heads=3), 0)


@pytest.mark.parametrize(("recompute", "calls"), [(False, 1), (True, 2)])
def test_activation_checkpointing_runs_a_block_again_in_the_backward_pass(recompute: bool, calls: int) -> None:
    model = whole_model(MODEL, 0)
    model.activation_checkpointing = recompute
    seen: list[str] = []
    for name, block in model.layers.items():
        block.register_forward_pre_hook(lambda module, given, name=name: seen.append(name))
    torch.autograd.backward(model(torch.tensor([[1, 2]])).sum())
    assert sorted(seen) == sorted(["0", "1"] * calls)
    with torch.no_grad():
        model(torch.tensor([[1, 2]]))
    assert len(seen) == 2 * calls + 2
