"""With rounded averages, slices are bytes. Only a single replica's average and a calibration's sums stay float32."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.messaging.tensor_admission import TensorAdmission
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.transport.wire.values import TensorSpec
from sharding.config import AveragingConfig, CodecConfig, ModelConfig
from tests.actors.messaging.admitting import NOW, fits, slice_, spec_of, vector

AVERAGE, STATE = StateChunk(TransferKind.AVERAGE, 3, 0), StateChunk(TransferKind.STATE, 3, 0)
LARGEST = 2 * (8 + 10 * 34)
"""The parts of two replicas, with ten blocks each."""


def codes(*shape):
    return TensorSpec("uint8", shape)


def admission(**changes):
    changes = {"averaging": AveragingConfig(bits=4), "model": ModelConfig(hidden_size=16, vocab_size=11), **changes}
    made = TensorAdmission(replace(spec_of(), **changes), lambda peer: 1)
    made.gradient_length = made.state_length = 640
    return made


@pytest.mark.parametrize("message", [slice_(), AVERAGE])
def test_bytes_are_admitted_up_to_the_largest_chunk(message):
    assert fits(admission(), "replica", message, codes(1)) and fits(admission(), "replica", message, codes(LARGEST))
    for wrong in ([], [codes(0)], [codes(LARGEST + 1)], [codes(2, 2)], [codes(4), codes(4)]):
        assert not fits(admission(), "replica", message, *wrong)
    assert not fits(admission(), "replica", replace(message, chunk=-1), codes(4))
    assert not fits(admission(averaging=AveragingConfig()), "replica", message, codes(4))


def test_what_is_not_rounded_is_float32():
    assert fits(admission(), "replica", AVERAGE, vector(640)) and not fits(admission(), "replica", slice_(), vector(4))
    assert fits(admission(), "replica", STATE, vector(640)) and not fits(admission(), "replica", STATE, codes(640))
    calibrating = admission(codec=CodecConfig("quantized", calibration_steps=[NOW]))
    assert fits(calibrating, "replica", slice_(), vector(1)) and not fits(calibrating, "replica", slice_(), codes(4))
