"""Quantised tensors: their error, their size, and values that are easily lost."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from actors.transport.wire.frame import DTYPES as WIRE_TYPES
from sharding.codecs.base import Codec, Known
from sharding.codecs.boundary import build_boundaries, build_boundary
from sharding.codecs.formats import Direction, boundary_bytes_per_token, message_format, token_dtype
from sharding.codecs.whole_model import Crossings
from sharding.config import CodecConfig, ModelConfig
from sharding.model.stage import whole_model
from sharding.plan.partition import partition


def quantized(bits: int, block_size: int = 64, dtype: str = "fp32") -> Codec:
    return build_boundary(
        CodecConfig("quantized", forward="int4" if bits == 4 else "int8", block_size=block_size),
        ModelConfig(dtype=dtype),
    ).forward


def sent(codec: Codec, tensor: torch.Tensor) -> torch.Tensor:
    return codec.decode(codec.encode(tensor))


@pytest.mark.parametrize("bits", [8, 4])
@pytest.mark.parametrize("size", [1e-9, 1.0, 1e9])
@pytest.mark.parametrize("shift", [0.0, 3.0, -3.0])
def test_a_value_is_off_by_one_level_at_most(bits: int, size: float, shift: float) -> None:
    torch.manual_seed(0)
    x = (torch.randn(2, 50, 128) + shift) * size
    blocks = x.view(2, 50, 2, 64)
    levels = (blocks.amax(-1).clamp(min=0) - blocks.amin(-1).clamp(max=0)) / (2**bits - 1)
    error = (sent(quantized(bits), x) - x).view_as(blocks).abs().amax(-1)
    assert (error <= 1.02 * levels).all() and error.max() > 0


@pytest.mark.parametrize(("bits", "block_size", "published"), [(4, 32, 0.0061), (4, 64, 0.0081)])
def test_the_error_on_normal_values_is_that_of_asymmetric_levels(bits: int, block_size: int, published: float) -> None:
    torch.manual_seed(0)
    x = torch.randn(1, 2000, 128)
    assert (sent(quantized(bits, block_size), x) - x).square().mean().item() == pytest.approx(published, rel=0.05)


def test_errors_of_equal_gradients_cancel_and_are_no_larger_for_it() -> None:
    torch.manual_seed(0)
    g = torch.randn(8, 1, 128).repeat(1, 400, 1)
    dithered = build_boundary(CodecConfig("quantized", backward="int4"), ModelConfig()).backward
    plain, error = sent(quantized(4), g) - g, sent(dithered, g) - g
    assert error.mean(1).norm() < 0.1 * plain.mean(1).norm() and error.norm() < 1.1 * plain.norm()
    assert torch.equal(sent(dithered, g[3:]), sent(dithered, g)[3:]), "data parallel ranks encode parts of a batch"
    assert not sent(dithered, 0 * g).any()


def test_zeros_stay_zero_and_other_blocks_do_not_matter() -> None:
    x = torch.zeros(1, 2, 128)
    x[0, 0, :3] = torch.tensor([-1.0, 0.0, 2.0])
    x[0, 1, 64:] = 1e-38
    decoded = sent(quantized(8), x)
    assert decoded[0, 0, :3] == pytest.approx(torch.tensor([-1.0, 0.0, 2.0]), abs=0.02)
    assert not decoded[0, 0, 3:].any() and not decoded[0, 1, :64].any()
    assert decoded[0, 1].abs().max() < 1e-30


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
def test_a_block_with_a_value_that_is_not_finite_stays_so(value: float) -> None:
    x = torch.ones(1, 1, 128)
    x[0, 0, 5] = value
    decoded = sent(quantized(8), x)
    assert not decoded[..., :64].isfinite().any() and decoded[..., 64:] == pytest.approx(x[..., 64:], rel=0.01)


def test_parts_of_a_batch_are_encoded_as_in_the_whole_batch() -> None:
    x = torch.randn(4, 3, 96)
    whole = quantized(4).encode(x)
    parts = zip(quantized(4).encode(x[:2]), quantized(4).encode(x[2:]), strict=True)
    for array, part in zip(whole, parts, strict=True):
        assert np.array_equal(array, np.concatenate(part))


@pytest.mark.parametrize("width", [4, 96, 100, 128, 1000])
@pytest.mark.parametrize(
    "config",
    [
        CodecConfig("quantized"),
        CodecConfig("quantized", forward="int4", block_size=32),
        CodecConfig(name="dense"),
        CodecConfig(name="dense", dtype="bf16"),
        CodecConfig(name="transform", ratio=5),
        CodecConfig(name="transform", ratio=900),
    ],
    ids=str,
)
def test_the_arrays_of_a_message_and_its_size_are_known_beforehand(config: CodecConfig, width: int) -> None:
    model, known = ModelConfig(hidden_size=width, vocab_size=9), Known(torch.zeros(2, 2, dtype=torch.int64))
    boundary = build_boundary(config, model)
    for direction, codec in ((Direction.FORWARD, boundary.forward), (Direction.BACKWARD, boundary.backward)):
        arrays = codec.encode(torch.randn(2, 3, width), known)
        expected = message_format(config, model, direction).arrays((2, 3, width))
        assert [(array.dtype.name, array.shape) for array in arrays] == [(one.dtype, one.shape) for one in expected]
        assert all(array.flags.c_contiguous and array.dtype.name in WIRE_TYPES for array in arrays)
        assert sum(array.nbytes for array in arrays) == pytest.approx(
            6 * boundary_bytes_per_token(config, model, direction, 3)
        )
        assert codec.decode(arrays, known=known).shape == (2, 3, width)


def test_bytes_of_a_token() -> None:
    model = ModelConfig(hidden_size=256)
    sizes = [
        boundary_bytes_per_token(config, model, Direction.FORWARD)
        for config in (CodecConfig("quantized"), CodecConfig("quantized", forward="int4"), CodecConfig(name="dense"))
    ]
    assert sizes == [256 + 4 * 3, 128 + 4 * 3, 1024]


@pytest.mark.parametrize(
    ("vocabulary", "expected"),
    [(0, "int32"), (256, "uint8"), (257, "uint16"), (65_536, "uint16"), (65_537, "int32")],
)
def test_token_ids_travel_as_the_smallest_integers(vocabulary: int, expected: str) -> None:
    assert token_dtype(vocabulary) == expected


def test_a_recomputed_activation_passes_the_boundary_in_the_same_way() -> None:
    gradients = []
    for again in (False, True):
        model = ModelConfig(vocab_size=8, hidden_size=32, num_layers=2, intermediate_size=16)
        whole = whole_model(model, 0)
        whole.activation_checkpointing = again
        boundaries = build_boundaries(CodecConfig("quantized", forward="int4"), model, 2)
        Crossings(whole, partition(model, 2), boundaries)
        torch.autograd.backward(whole(torch.arange(8).view(2, 4)).square().sum())
        gradients.append([parameter.grad for parameter in whole.parameters()])
    assert all(torch.equal(one, other) for one, other in zip(*gradients, strict=True))
