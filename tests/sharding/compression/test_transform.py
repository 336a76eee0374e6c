"""The codec `transform`: its error for each number of bits, what both sides learn, and values that are easily lost."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from sharding.codecs.base import Known
from sharding.codecs.boundary import build_boundary
from sharding.codecs.coefficients.filling import filling
from sharding.codecs.coefficients.normal_levels import normal_levels
from sharding.codecs.coefficients.table_size import learning_flops
from sharding.codecs.formats import Direction
from sharding.compression.prediction import Prediction
from sharding.compression.quantizers import (
    MOST_BITS,
    STEPS_PER_BIT,
    allocate_bits,
    decode_matrix,
    encode_matrix,
    from_logarithm,
    pack,
    to_codes,
    to_logarithm,
    unpack,
)
from sharding.compression.transform import TransformCodec
from sharding.config import CodecConfig, ModelConfig

WIDTH, VOCABULARY = 128, 16
BOTH = pytest.mark.parametrize("direction", ["forward", "backward"])


def transform(direction: str, ratio: float = 6.0) -> TransformCodec:
    model = ModelConfig(hidden_size=WIDTH, vocab_size=VOCABULARY)
    codec = getattr(build_boundary(CodecConfig(name="transform", ratio=ratio), model), direction)
    assert isinstance(codec, TransformCodec)
    return codec


def ids(batch: int = 2, tokens: int = 64) -> torch.Tensor:
    return torch.randint(0, VOCABULARY, (batch, tokens), generator=torch.Generator().manual_seed(1))


def error(codec: TransformCodec, x: torch.Tensor, tokens: torch.Tensor) -> float:
    known = Known(tokens[:, 1:])
    decoded = codec.decode(codec.encode(x, known), known=known)
    return ((decoded - x).square().mean() / x.square().mean()).item()


def teach(codec: TransformCodec, x: torch.Tensor, tokens: torch.Tensor) -> None:
    known = Known(tokens[:, 1:])
    for _ in range(30):
        codec.prediction.learn(codec.observe(codec.encode(x, known), "cpu", known))


def rounded(x: torch.Tensor, bits: float) -> torch.Tensor:
    return decode_matrix(*encode_matrix(x, int(bits * x.shape[1])), x.shape[2])


@pytest.mark.parametrize(("bits", "published"), [(1, 0.363), (2, 0.1175), (3, 0.03454), (4, 0.009497)])
def test_values_are_rounded_to_the_best_levels_and_right_on_average(bits: int, published: float) -> None:
    """The errors were published by Max (1960). Values that are right on average have a slightly larger error."""
    x = torch.randn(2, 500, 128, generator=torch.Generator().manual_seed(0))
    decoded = rounded(x, bits)
    assert (decoded - x).square().mean().item() == pytest.approx(published / (1 - published), rel=0.08)
    assert ((decoded * x).sum() / x.square().sum()).item() == pytest.approx(1, abs=0.01)


def test_rotated_activations_keep_a_rare_feature_that_the_levels_would_clip() -> None:
    x = torch.randn(1, 1024, WIDTH, generator=torch.Generator().manual_seed(0))
    x[0, ::128, 7] = 10

    def received(rotate: bool) -> float:
        model = ModelConfig(hidden_size=WIDTH, vocab_size=VOCABULARY)
        codec = build_boundary(CodecConfig(name="transform", ratio=6, rotate=rotate), model).forward
        known = Known(ids(1, 1023))
        return codec.decode(codec.encode(x, known), known=known)[0, ::128, 7].mean().item()

    assert received(False) < 6
    assert received(True) == pytest.approx(10, rel=0.05)


@pytest.mark.parametrize("tokens", [1, 64, 4096])
def test_rotated_messages_have_half_of_the_bytes_in_each_direction(tokens: int) -> None:
    model = ModelConfig(hidden_size=WIDTH, vocab_size=VOCABULARY)
    for codec in build_boundary(CodecConfig(name="transform", ratio=4, rotate=True), model).learners.values():
        x = torch.randn(1, tokens, WIDTH)
        message = codec.encode(x, Known(ids(1, tokens - 1)))
        assert sum(array.nbytes for array in message) == pytest.approx(tokens * WIDTH / 2, abs=WIDTH)
        assert error(codec, x, ids(1, tokens)) < (0.02 if tokens > 1 else 1)


def test_only_the_predicted_ids_are_learned_also_in_a_table_of_several_blocks() -> None:
    def learned_error(predicted_ids: int | None) -> float:
        settings = CodecConfig(name="transform", ratio=6, rotate=True, predicted_ids=predicted_ids)
        codec = build_boundary(settings, ModelConfig(hidden_size=8, vocab_size=4000)).forward
        x = torch.randn(VOCABULARY, 8, generator=torch.Generator().manual_seed(0))[ids(1, 512)]
        teach(codec, x, 2900 + ids(1, 512))
        return error(codec, x, 2900 + ids(1, 512))

    assert learned_error(3000) < learned_error(None) / 20


def test_rows_with_large_values_get_more_bits() -> None:
    """As many small rows as large ones: the small ones get one bit, so the large ones have three."""
    x = torch.randn(1, 500, 128, generator=torch.Generator().manual_seed(0))
    x[:, ::2] *= 1e-2
    assert ((rounded(x, 2) - x).square().mean() / x.square().mean()).item() == pytest.approx(0.0358, rel=0.08)


def test_the_tables_give_each_value_the_code_of_a_search_through_the_thresholds() -> None:
    for bits in range(1, MOST_BITS + 1):
        thresholds = torch.tensor(normal_levels(bits).thresholds)
        beside = [thresholds.nextafter(torch.tensor(side)) for side in (-9.0, 9.0)]
        values = torch.cat((thresholds, *beside, torch.arange(-9, 9, 1 / 256), torch.tensor([-math.inf, math.inf])))
        codes = to_codes(values[None], torch.tensor([bits]))
        assert codes[0].tolist() == torch.bucketize(values, thresholds).tolist()


@pytest.mark.parametrize("width", [1, 8, 13, 64])
def test_a_plane_has_one_bit_of_each_code(width: int) -> None:
    codes = torch.randint(0, 256, (3, width), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    planes = pack(codes)
    bits = np.unpackbits(planes.numpy()[:, :, None], axis=2, bitorder="little").reshape(3, 8, -1)[..., :width]
    assert np.array_equal(bits, np.unpackbits(codes.numpy()[:, None], axis=1, bitorder="little"))
    assert torch.equal(unpack(planes, width), codes)


def test_the_filled_channels_tell_the_last_three_tokens_and_no_later_one() -> None:
    tokens = ids(1, 12)
    other = tokens.clone()
    other[0, 5] += 1
    before, after = filling(tokens[:, 1:], 512), filling(other[:, 1:], 512)
    assert (before != after).any(-1)[0].nonzero().flatten().tolist() == [5, 6, 7]
    assert before.square().mean().sqrt().item() == pytest.approx(1, rel=0.03)


def test_the_bits_of_a_sequence_are_all_given_and_never_more_to_a_smaller_group() -> None:
    torch.manual_seed(0)
    for total in (64, 100, 333, 64 * MOST_BITS, 1000):
        sizes = torch.randint(0, 256, (20, 64))
        bits = allocate_bits(sizes, total)
        assert (bits.sum(-1) == min(total, 64 * MOST_BITS)).all()
        ordered = bits.gather(1, sizes.argsort(-1))
        sizes_differ = sizes.sort(-1).values.diff(dim=-1) > 0
        assert ((ordered.diff(dim=-1) >= 0) | ~sizes_differ).all()


def test_one_bit_more_for_each_doubling() -> None:
    sizes = torch.tensor([[100, 100 + STEPS_PER_BIT, 100 + 2 * STEPS_PER_BIT]])
    assert allocate_bits(sizes, 6).tolist() == [[1, 2, 3]]


@pytest.mark.slow
@BOTH
def test_what_follows_from_the_ids_needs_no_bits(direction: str) -> None:
    """An activation follows from the id of its token and that before, a gradient from the next one and its own."""
    codec, tokens = transform(direction), ids(tokens=512)
    own, other = torch.randn(2, VOCABULARY, WIDTH, generator=torch.Generator().manual_seed(2))
    x = own[tokens] + other[tokens.roll(1 if direction == "forward" else -1, 1)]
    before = error(codec, x, tokens)
    teach(codec, x, tokens)
    assert error(codec, x, tokens) < before / 10


@pytest.mark.slow
@BOTH
def test_directions_that_tensors_have_are_learned(direction: str) -> None:
    codec, tokens = transform(direction), ids(tokens=512)
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(2, 512, 8, generator=generator) @ torch.randn(8, WIDTH, generator=generator)
    before = error(codec, x, tokens)
    teach(codec, x, tokens)
    assert error(codec, x, tokens) < before / 4


def test_a_token_with_a_massive_activation_is_not_clipped_and_leaves_the_others_their_accuracy() -> None:
    codec, known = transform("forward"), Known(ids(1, 256)[:, 1:])
    x = torch.randn(1, 256, WIDTH, generator=torch.Generator().manual_seed(7))
    x[0, 9] *= 1000
    errors = (codec.decode(codec.encode(x, known), known=known) - x).square().sum(-1) / x.square().sum(-1)
    assert errors.max() < 0.08


def test_the_small_gradient_of_a_large_token_is_as_accurate_as_the_others() -> None:
    """Its prediction is as large as that of the others, so the difference from it would hide the gradient."""
    model, tokens = ModelConfig(hidden_size=WIDTH, vocab_size=VOCABULARY), ids(1, 256)
    boundary, known = build_boundary(CodecConfig(name="transform", ratio=4), model), Known(tokens[:, 1:])
    x, g = torch.randn(2, 1, 256, WIDTH, generator=torch.Generator().manual_seed(8))
    teach(boundary.learners[Direction.BACKWARD], g, tokens)
    x[0, 9], g[0, 9] = 100 * x[0, 9], g[0, 9] / 100
    arrays = boundary.forward.encode(x, known)
    back = boundary.decode_gradient(boundary.encode_gradient(g, arrays, known), x, arrays, known)
    assert (back - g)[0, 9].norm() < 0.4 * g[0, 9].norm()


def test_the_errors_of_similar_gradients_cancel() -> None:
    """All tokens have the same gradient, and most have a tenth of it. Neither kind may have a bias."""
    codec, known = transform("backward"), Known(ids(1, 1024)[:, 1:])
    x = torch.randn(WIDTH, generator=torch.Generator().manual_seed(5)).repeat(1, 1024, 1)
    x[:, 256:] *= -0.1
    decoded = codec.decode(codec.encode(x, known), known=known)
    for tokens in (slice(256), slice(256, None)):
        mean = x[0, tokens].mean(0)
        assert (decoded[0, tokens].mean(0) - mean).norm() < 0.05 * mean.norm()


def test_the_filled_channels_do_not_grow_with_the_sent_ones() -> None:
    """If they did, the model could grow its activations at no cost."""
    codec, known = transform("forward", ratio=12), Known(ids()[:, 1:])
    x = torch.randn(2, 64, WIDTH, generator=torch.Generator().manual_seed(6))
    small, large = (codec.decode(codec.encode(size * x, known), known=known).chunk(2, -1) for size in (1, 64))
    assert torch.equal(64 * small[0], large[0])
    assert small[1].all() and torch.equal(small[1], large[1])


@pytest.mark.slow
@BOTH
def test_both_sides_stay_together_although_their_sums_are_rounded_differently(direction: str) -> None:
    """Many directions have almost the same size, so their eigenvectors would differ completely."""
    sender, receiver = transform(direction, ratio=64), transform(direction, ratio=64)
    generator, known = torch.Generator().manual_seed(4), Known(ids()[:, 1:])
    for _ in range(200):
        arrays = sender.encode(torch.randn(2, 64, WIDTH, generator=generator), known)
        for side in (sender, receiver):
            sums = side.observe(arrays, "cpu", known)
            side.prediction.learn(sums * (1 + 1e-7 * torch.randn(sums.shape, generator=generator)))
    assert 0 < (sender.prediction.state - receiver.prediction.state).abs().max() < 1e-5


def test_rare_and_unknown_ids_share_a_vector() -> None:
    prediction = Prediction(100_000, 8, 0.5)
    tokens = torch.tensor([[5, 2000, 5, 99_999, 5]])
    prediction.learn(prediction.observe(torch.randn(1, 4, 8), tokens))
    predicted = prediction.of(tokens)[0]
    assert torch.equal(predicted[0], predicted[2]) and torch.equal(predicted[1], predicted[3])
    assert not torch.equal(predicted[0], predicted[1])


@BOTH
def test_zeros_stay_zero(direction: str) -> None:
    codec, x, known = transform(direction), torch.zeros(2, 64, WIDTH), Known(ids()[:, 1:])
    assert not codec.decode(codec.encode(x, known), known=known).any()


@BOTH
@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
def test_a_sequence_with_a_value_that_is_not_finite_stays_so(direction: str, value: float) -> None:
    codec, x, known = transform(direction), torch.ones(2, 64, WIDTH), Known(ids()[:, 1:])
    x[0, 1, 5] = value
    decoded = codec.decode(codec.encode(x, known), known=known)
    assert not decoded[0].isfinite().any() and decoded[1].isfinite().all()


@BOTH
def test_parts_of_a_batch_are_encoded_as_in_the_whole_batch(direction: str) -> None:
    codec, x, tokens = transform(direction), torch.randn(4, 64, WIDTH), ids(4)
    whole = codec.encode(x, Known(tokens[:, 1:]))
    parts = zip(codec.encode(x[:2], Known(tokens[:2, 1:])), codec.encode(x[2:], Known(tokens[2:, 1:])), strict=True)
    for array, part in zip(whole, parts, strict=True):
        assert np.array_equal(array, np.concatenate(part))


def test_the_sender_learns_that_larger_activations_have_larger_errors() -> None:
    """If the loss is half of the squared error, it grows with the square of the activation's size."""
    torch.manual_seed(0)
    boundary = build_boundary(CodecConfig(name="transform", ratio=4), ModelConfig(hidden_size=32, vocab_size=9))
    x, known = 5 * torch.randn(2, 256, 32), Known(torch.zeros(2, 255, dtype=torch.int64))
    arrays = boundary.forward.encode(x, known)
    error = boundary.forward.decode(arrays, known=known) - x
    gradient = boundary.encode_gradient(error, arrays, known)
    sent = boundary.backward.decode(gradient, known=known) / boundary.forward.received_sizes(arrays, "cpu")
    more = boundary.decode_gradient(gradient, x, arrays, known) - sent
    assert (more * x).sum((1, 2)) == pytest.approx(error.square().sum((1, 2)), rel=0.03)
    assert not boundary.forward.gradient_of_rounding(0 * x, error, boundary.forward.encode(0 * x, known), known).any()


def test_sizes_travel_as_sixteenths_of_a_doubling_and_zero_stays_zero() -> None:
    steps = to_logarithm(torch.tensor([0.0, 1e-9, 0.5, 1.0, 2.0, 1e9]))
    assert steps.tolist() == [0, 0, 112, 128, 144, 255]
    assert from_logarithm(steps).tolist() == pytest.approx([0, 0, 0.5, 1, 2, 2 ** (127 / 16)])
    assert from_logarithm(torch.tensor([1])).item() == pytest.approx(2 ** (-127 / 16))


def test_the_flops_of_learning_are_those_that_torch_counts() -> None:
    prediction = Prediction(vocab_size=100, kept=256, rate=0.5)
    sums = prediction.observe(torch.randn(2, 400, 256), torch.randint(100, (2, 401)))
    with FlopCounterMode(display=False) as counter:
        prediction.learn(sums)
    assert learning_flops(100, 256) == pytest.approx(counter.get_total_flops(), rel=0.06), "numpy does small blocks"
