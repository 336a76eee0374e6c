"""Sends what a user's codec makes of a tensor.

Its tensors travel as bytes, so they may have any type and number: one array for those with values for each token, and
one for the others. See `CustomFormat`.

Legend: B batch, T tokens, D channels.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import pad

from sharding.codecs.base import NOTHING, Arrays, Codec, Known, check_arrays
from sharding.codecs.formats import CustomFormat, Direction, StatedTensor
from sharding.codecs.shared_memory import on_device
from sharding.config import CodecConfig, ModelConfig
from sharding.model.learned_ends import SIDES, new_codec
from sharding.part_errors import note_error
from sharding.parts import PartError

CALLS_PART = "codec"
"""An exception whose traceback passes through this module is blamed on the user's codec."""
logger = logging.getLogger(__name__)

Encode = Callable[[Tensor], Any]
Decode = Callable[..., Tensor]


def functions_of(part: Any, direction: Direction) -> tuple[Encode, Decode]:
    """Return what encodes and what decodes in a direction. Gradients travel as activations do, unless it says how."""
    if direction is Direction.BACKWARD and hasattr(part, "encode_gradient"):
        return part.encode_gradient, part.decode_gradient
    return part.encode, part.decode


def as_tuple(encoded: Any) -> tuple[Any, ...]:
    """Return the result of `encode`, which may be a single tensor."""
    return tuple(encoded) if isinstance(encoded, tuple | list) else (encoded,)


def type_name(tensor: Tensor) -> str:
    """Return a name such as `int16`."""
    return str(tensor.dtype).removeprefix("torch.")


def as_bytes(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor as a vector."""
    return tensor.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)


class CustomCodec(Codec):
    """One direction of a user's codec. Its class is called at the first message.

    Args:
        format_: the format of the messages.
        dtype: type of the decoded tensors.
        codec: settings of the boundary.
        model: the run's model.
        direction: whether the messages are activations or gradients.
    """

    def __init__(
        self, format_: CustomFormat, dtype: torch.dtype, codec: CodecConfig, model: ModelConfig, direction: Direction
    ) -> None:
        self.format = format_
        self._dtype = dtype
        self._config = codec
        self._model = model
        self._direction = direction
        self._functions: dict[torch.device, tuple[Encode, Decode]] = {}

    def _on(self, device: torch.device) -> tuple[Encode, Decode]:
        """Return the user's encode and decode functions for a device. The first call for a device builds the codec."""
        if device not in self._functions:
            config = self._config
            if not config.description:
                raise PartError(f"The codec {config.name!r} was not tried yet. Start the run through Tessera's API.")
            part = new_codec(config.name, config.source_hash, config.options, self._model)
            for side in SIDES:  # the stages hold and train the sender and the receiver
                if getattr(part, side, None) is not None:
                    setattr(part, side, None)
            self._functions[device] = functions_of(
                part.to(device) if isinstance(part, nn.Module) else part, self._direction
            )
        return self._functions[device]

    @torch.no_grad()
    def encode(self, tensor: Tensor, known: Known = NOTHING) -> Arrays:
        """Return the arrays of a message. Raises PartError if the codec returns other tensors than at the start."""
        batch, tokens, _ = tensor.shape
        x_BTD = tensor.detach().float()
        if self.format.padded_to:
            x_BTD = pad(x_BTD, (0, 0, 0, self.format.padded_to - tokens))
        encoded = as_tuple(self._on(tensor.device)[0](x_BTD))
        self._check(encoded, batch, tokens)
        of_tokens = []
        of_sequences = []
        for stated, values in zip(self.format.tensors, encoded, strict=True):
            if stated.per_token:
                of_tokens.append(as_bytes(values).view(batch, tokens, -1))
            else:
                of_sequences.append(as_bytes(values).view(batch, -1))
        arrays = [torch.cat(of_tokens, -1) if of_tokens else torch.zeros(batch, tokens, 1, dtype=torch.uint8)]
        if of_sequences:
            arrays.append(torch.cat(of_sequences, -1))
        return tuple(array.cpu().numpy() for array in arrays)

    def _check(self, encoded: Sequence[Tensor], batch: int, tokens: int) -> None:
        actual = [f"{type_name(values)}{list(values.shape)}" for values in encoded]
        stated = [f"{stated.dtype}{list(stated.full_shape(batch, tokens))}" for stated in self.format.tensors]
        if actual != stated:
            raise PartError(
                f"The codec {self._config.name!r} has returned {', '.join(actual)}, but {', '.join(stated)} at the "
                "start: its types and shapes must not depend on the values."
            )

    @torch.no_grad()
    def decode(self, arrays: Arrays, device: str = "cpu", known: Known = NOTHING) -> Tensor:
        """Return the tensor. Raises ValueError when this codec cannot have made arrays of these shapes.

        If the user's codec fails on the values, the result is NaN. That blames the sender, while an error would end
        the receiver.
        """
        check_arrays(self.format, arrays)
        batch, tokens, _ = arrays[0].shape
        sources = [on_device(array, device) for array in arrays]
        decode = self._on(sources[0].device)[1]
        try:
            x_BTD = decode(*unpacked(self.format.tensors, sources[0], sources[-1]))
        except torch.OutOfMemoryError:
            raise
        except (RuntimeError, IndexError, ValueError) as error:
            note_error(error)
            logger.warning("The codec %r cannot decode a message: %s", self._config.name, error)
            x_BTD = torch.full((batch, tokens, self.format.width), math.nan, device=device)
        return x_BTD[:, :tokens].to(self._dtype).contiguous()


def unpacked(tensors: Sequence[StatedTensor], of_tokens: Tensor, of_sequences: Tensor) -> list[Tensor]:
    """Return copies of a codec's tensors from the bytes [B, T, n] and [B, m] of a message."""
    batch, tokens, _ = of_tokens.shape
    # `per_token` -> the bytes of that array which no tensor has taken yet.
    unread = {True: of_tokens, False: of_sequences}
    unpacked_tensors = []
    for stated in tensors:
        source = unread[stated.per_token]
        unread[stated.per_token] = source[..., stated.nbytes :]
        values = as_bytes(source[..., : stated.nbytes]).view(getattr(torch, stated.dtype))
        unpacked_tensors.append(values.view(stated.full_shape(batch, tokens)))
    return unpacked_tensors
