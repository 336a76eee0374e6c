"""Tensors are admitted only with the type and shape that the config and the stage demand."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.messaging.registry import build_registry
from actors.messaging.tensor_admission import TensorAdmission
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.steps.shared.arrays import CHUNK
from actors.transport.wire.errors import WireError
from actors.transport.wire.frame import check_specs
from actors.transport.wire.values import TensorSpec
from sharding.codecs.formats import Direction, message_format
from sharding.config import CodecConfig, CodecOverride
from tests.actors.messaging.admitting import (
    ACTIVATION,
    NOW,
    STAGES,
    TOKENS,
    admission,
    backward,
    fits,
    forward,
    slice_,
    spec_of,
    vector,
)

WRONG_SHAPES = {
    "nothing": (),
    "two": (ACTIVATION, ACTIVATION),
    "dtype": (TensorSpec("float16", (2, 8, 16)),),
    "bits": (TensorSpec("uint16", (2, 8, 16)),),
    "batch": (TensorSpec("float32", (3, 8, 16)),),
    "sequence": (TensorSpec("float32", (2, 9, 16)),),
    "width": (TensorSpec("float32", (2, 8, 17)),),
    "tokens": (TOKENS,),
    "flat": (TensorSpec("float32", (256,)),),
    "huge": (TensorSpec("float32", (2, 8, 1 << 40)),),
}


@pytest.mark.parametrize("specs", WRONG_SHAPES.values(), ids=WRONG_SHAPES.keys())
def test_an_activation_has_exactly_one_shape(specs: tuple[TensorSpec, ...]) -> None:
    assert not fits(admission(), "before", forward(), *specs)
    assert not fits(admission(), "after", backward(), *specs)


def test_stage_0_gets_token_ids_and_the_gradient_of_activations() -> None:
    one = admission(0)
    assert fits(one, "mate", forward(stage=0), TOKENS)
    for other in (ACTIVATION, TensorSpec("int64", (2, 8)), TensorSpec("int32", (2, 9))):
        assert not fits(one, "mate", forward(stage=0), other)
    assert fits(one, "mate", backward(stage=0), ACTIVATION)
    assert not fits(one, "mate", backward(stage=0), TOKENS)


def test_activations_in_half_precision_travel_as_their_bits() -> None:
    one, bits = admission(dtype="bf16"), TensorSpec("uint16", (2, 8, 16))
    assert fits(one, "before", forward(), bits) and fits(one, "after", backward(), bits)
    assert not fits(one, "before", forward(), ACTIVATION)
    assert fits(admission(0, "bf16"), "mate", forward(stage=0), TOKENS)


def test_each_boundary_has_its_own_codec() -> None:
    one = admission(codec=CodecConfig(name="dense", overrides=[CodecOverride("boundary-1", name="quantized")]))
    blocks = TensorSpec("uint16", (2, 8, 1)), TensorSpec("uint8", (2, 8, 1))
    assert fits(one, "before", forward(), ACTIVATION)
    assert fits(one, "after", backward(), TensorSpec("uint8", (2, 8, 16)), *blocks)
    assert not fits(one, "after", backward(), ACTIVATION)


def test_quantized_activations_consist_of_codes_ranges_and_offsets() -> None:
    one = admission(codec=CodecConfig("quantized", forward="int4", block_size=8))
    blocks = TensorSpec("uint16", (2, 8, 2)), TensorSpec("uint8", (2, 8, 2))
    activation = TensorSpec("uint8", (2, 8, 8)), *blocks
    gradient = TensorSpec("uint8", (2, 8, 16)), *blocks
    assert fits(one, "before", forward(), *activation) and fits(one, "after", backward(), *gradient)
    huge = TensorSpec("uint16", (2, 8, 1 << 40))
    for specs in ((), activation[:1], activation[::-1], (*activation, blocks[0]), (activation[0], huge, blocks[1])):
        assert not fits(one, "before", forward(), *specs)
    assert not fits(one, "before", forward(), *gradient) and not fits(one, "after", backward(), *activation)
    assert not fits(one, "before", forward(), ACTIVATION)
    assert one.check("before", forward(), activation[:1], NOW) == (
        "expected uint8[2, 8, 8], uint16[2, 8, 2], uint8[2, 8, 2], int32[2, 8], got uint8[2, 8, 8]"
    )


def test_token_ids_of_a_small_vocabulary_are_bytes() -> None:
    spec = spec_of(0)
    one = TensorAdmission(replace(spec, model=replace(spec.model, vocab_size=256)), STAGES.get)
    small = TensorSpec("uint8", (2, 8))
    assert fits(one, "mate", forward(stage=0), small, labels=small)
    assert not fits(one, "mate", forward(stage=0), TOKENS, labels=small)
    assert not fits(one, "mate", forward(stage=0), small, labels=TOKENS)


def test_labels_travel_with_activations() -> None:
    assert not fits(admission(), "before", forward(), ACTIVATION, labels=None)
    assert not fits(admission(), "after", backward(), ACTIVATION, TOKENS)


@pytest.mark.parametrize(
    ("chunk", "size", "expected"),
    [
        (0, 1, True),
        (0, 10, True),
        (0, 11, False),  # the gradient has ten
        (0, 0, False),
        (9, 1, True),
        (10, 1, False),
        (-1, 1, False),
    ],
)
def test_a_slice_is_within_the_gradient(chunk: int, size: int, expected: bool) -> None:
    assert fits(admission(), "mate", slice_(chunk), vector(size)) is expected


def test_a_slice_is_a_mebibyte_at_most() -> None:
    one = admission()
    one.gradient_length = 10 * CHUNK
    assert fits(one, "mate", slice_(), vector(CHUNK))
    assert not fits(one, "mate", slice_(), vector(CHUNK + 1))


@pytest.mark.parametrize(
    ("part", "chunk", "size", "expected"),
    [
        (TransferKind.STATE, 0, 65536, True),
        (TransferKind.STATE, 1, 4464, True),
        (TransferKind.STATE, 0, 4464, False),
        (TransferKind.STATE, 1, 65536, False),
        (TransferKind.STATE, 2, 1, False),
        (TransferKind.STATE, 2, 0, False),
        (TransferKind.STATE, -1, 65536, False),
        (TransferKind.AVERAGE, 0, 10, True),
        (TransferKind.AVERAGE, 0, 65536, False),
        (TransferKind.AVERAGE, 1, 4, True),  # its size depends on the number of replicas, see `ChunkFetch.fits`
        (TransferKind.AVERAGE, 10, 1, False),
        (TransferKind.AVERAGE, 1, 0, False),
    ],
)
def test_a_chunk_has_the_size_that_its_number_says(part: TransferKind, chunk: int, size: int, expected: bool) -> None:
    assert fits(admission(), "mate", StateChunk(part, 3, chunk), vector(size)) is expected


def test_the_last_chunk_may_be_a_single_element() -> None:
    one = admission()
    one.state_length = 65537
    assert fits(one, "mate", StateChunk(TransferKind.STATE, 3, 1), vector(1))


@pytest.mark.parametrize(
    "specs",
    [
        (),
        (vector(10), vector(10)),
        (TensorSpec("float64", (10,)),),
        (TensorSpec("float32", (2, 5)),),
        (TensorSpec("float32", ()),),
    ],
    ids=["nothing", "two", "dtype", "matrix", "scalar"],
)
def test_a_part_of_a_vector_is_one_vector_of_float32(specs: tuple[TensorSpec, ...]) -> None:
    assert not fits(admission(), "mate", slice_(), *specs)
    assert not fits(admission(), "mate", StateChunk(TransferKind.AVERAGE, 3, 0), *specs)


def test_before_the_shards_are_built_nothing_is_expected_of_their_lengths() -> None:
    one = admission(built=False)
    for size in (0, 1, 65536):
        assert not fits(one, "mate", slice_(), vector(size))
        assert not fits(one, "mate", StateChunk(TransferKind.STATE, 3, 0), vector(size))
    assert fits(one, "before", forward(), ACTIVATION)


@pytest.mark.parametrize(
    "codec",
    [
        CodecConfig("quantized"),
        CodecConfig("quantized", forward="int4", backward="int4"),
        CodecConfig("dense"),
        CodecConfig("transform"),
    ],
)
def test_the_wire_accepts_the_tensors_of_every_codec(codec: CodecConfig) -> None:
    registry, model = build_registry(), spec_of(1).model
    for message, direction in ((forward(), Direction.FORWARD), (backward(), Direction.BACKWARD)):
        arrays = message_format(codec, model, direction).arrays((2, 8, model.hidden_size))
        specs = [TensorSpec(array.dtype, array.shape) for array in arrays]
        assert check_specs(registry.kind_of(message), specs) == sum(array.nbytes for array in arrays)
        with pytest.raises(WireError, match="tensor-count"):
            check_specs(registry.kind_of(message), specs * (message.channel.max_tensors + 1))
