"""A shard that serves an fp32 state in bf16 keeps that state exactly, in about the memory that fp32 alone needs."""

from __future__ import annotations

import pytest
import torch

from sharding.generation.memory import REMAINDER
from sharding.generation.remainders import Remainder

TIE = 0x8000
LOWER_HALVES = [0, 1, TIE - 1, TIE, TIE + 1, 0xFFFF]


def test_every_number_comes_back_bit_for_bit_and_a_nan_stays_one():
    values = (torch.arange(2**16)[:, None] << 16 | torch.tensor(LOWER_HALVES)).to(torch.int32).view(torch.float32).T
    remainder = Remainder.of(values)
    restored = remainder.restore(values.bfloat16())
    is_number = ~values.isnan()
    assert torch.equal(restored.isnan(), values.isnan())
    assert torch.equal(restored[is_number].view(torch.int32), values[is_number].view(torch.int32))
    assert remainder.nbytes == pytest.approx(REMAINDER * values.numel())


def test_values_that_were_published_in_bf16_need_nothing():
    assert Remainder.of(torch.randn(5, 3).bfloat16().float()) is None
