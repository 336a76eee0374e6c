"""A shard that serves an fp32 state in bf16 keeps that state exactly, in the memory that fp32 alone would need."""

from __future__ import annotations

import torch

from sharding.generation.remainders import joined_fp32, split_fp32

TIE = 0x8000


def from_halves(uppers, lowers):
    bits = torch.tensor(uppers)[:, None] << 16 | torch.tensor(lowers)
    return bits.to(torch.int32).view(torch.float32)


def test_every_value_comes_back_bit_for_bit():
    values = from_halves(range(2**16), [0, 1, TIE - 1, TIE, TIE + 1, 0xFFFF]).T
    rounded, remainder = split_fp32(values)
    assert rounded.nbytes + remainder.nbytes == values.nbytes
    assert torch.equal(joined_fp32(rounded, remainder).view(torch.int32), values.view(torch.int32))


def test_values_are_rounded_as_in_torch_except_that_a_tie_goes_away_from_zero():
    finite = [*range(0x7F80), *range(0x8000, 0xFF80)]
    values = from_halves(finite, [0, 1, TIE - 1, TIE + 1, 0xFFFF])
    assert torch.equal(split_fp32(values)[0], values.bfloat16())
    assert split_fp32(torch.tensor([257.0, -257.0]))[0].tolist() == [258, -258]
