"""Sends every value of a tensor, as fp32 or bf16."""

from __future__ import annotations

from typing import cast

import torch
from torch import Tensor

from sharding.codecs.base import NOTHING, Array, Arrays, Codec, Known, check_arrays
from sharding.codecs.formats import DenseFormat
from sharding.codecs.shared_memory import share_memory
from sharding.dtypes import DTYPES


class DenseCodec(Codec):
    """Sends fp32 as float32, and the 16 bits of bf16 as uint16. It is exact where that is the type of the model.

    Args:
        format_: the format of the messages.
        dtype: type of the decoded tensors.
    """

    def __init__(self, format_: DenseFormat, dtype: torch.dtype) -> None:
        self.format = format_
        self._dtype = dtype
        names = DTYPES[format_.dtype]
        self._sent: torch.dtype = getattr(torch, names.torch_name)
        self._bits: torch.dtype = getattr(torch, names.wire_name)

    def encode(self, tensor: Tensor, known: Known = NOTHING) -> Arrays:
        """Return one array. A contiguous tensor on the CPU that has the type of the messages is not copied."""
        sent = tensor.detach().to(self._sent).contiguous()
        if self.sends_from_device:
            return (cast(Array, sent),)
        return (sent.cpu().view(self._bits).numpy(),)

    def decode(self, arrays: Arrays, device: str = "cpu", known: Known = NOTHING) -> Tensor:
        """Return the tensor. Raises ValueError when this codec cannot have made the arrays."""
        if not any(map(torch.is_tensor, arrays)):  # a direct link's tensor was allocated with the right shape
            check_arrays(self.format, arrays)
        return share_memory(arrays[0]).view(self._sent).to(device).to(self._dtype)
