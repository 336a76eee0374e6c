"""The interface of codecs.

A codec compresses the activations or gradients that travel between two stages. A *message* is the tuple of arrays that
`encode` returns. Both sides have the microbatch's labels, so what follows from those (`Known`) need not be sent.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from sharding.codecs.formats import ArraySpec, Format
from sharding.packed_rows import ID_BITS

Array = np.ndarray[Any, np.dtype[Any]]
Arrays = tuple[Array, ...]


@dataclass(frozen=True)
class Known:
    """What both sides of a boundary know about a message without reading it."""

    ids: Tensor | None = None
    """The ids of the tokens but for the first one of each sequence, [B, T - 1]: the labels but for the last one. Only
    `transform` uses them."""
    lengths: tuple[int, ...] | None = None
    """The length of each sequence, up to its last token that counts in the loss. Later ones, such as padding, have no
    effect."""

    @classmethod
    def of(cls, labels_BT: Tensor) -> Known:
        """Return what follows from the int64 labels. A negative one, `~id`, does not count in the loss."""
        counts_BT = labels_BT >= 0
        places_T = torch.arange(1, labels_BT.shape[1] + 1, device=labels_BT.device)
        return cls(
            labels_BT.where(counts_BT, ~labels_BT & ID_BITS)[:, :-1], tuple((counts_BT * places_T).amax(1).tolist())
        )


NOTHING = Known()


class Codec(Protocol):
    """Encodes an activation or its gradient, shape [B, T, D], as arrays, and decodes it.

    Every sequence of a tensor is encoded by itself, so local devices can encode their parts of a microbatch. The same
    tensor always gives the same arrays.
    """

    needs_labels: bool = False
    """Whether it uses what is `Known`."""
    sends_from_device: bool = False
    """Whether a message is the device's tensor, for a direct link. Only a format with a `plain_dtype` can do that."""

    def encode(self, tensor: Tensor, known: Known = NOTHING) -> Arrays:
        """Return C-contiguous arrays. They may share the tensor's memory, so do not write to the tensor afterwards."""

    def decode(self, arrays: Arrays, device: str = "cpu", known: Known = NOTHING) -> Tensor:
        """Return a tensor on `device`. It may share the arrays' memory, so do not write to it.

        Raises ValueError when this codec cannot have made arrays of this number, type or shape.
        """

    def travelled(self, x_BTD: Tensor) -> Tensor:
        """Return the channels of a decoded tensor that were sent, and not filled in."""
        return x_BTD

    def before_gradient(self, g_BTD: Tensor, activations: Arrays) -> Tensor:
        """Return what is encoded of the gradient of these activations, which this codec has decoded."""
        return g_BTD

    def after_gradient(self, g_BTD: Tensor, x_BTD: Tensor, activations: Arrays, known: Known) -> Tensor:
        """Return the gradient of `x_BTD`, which this codec has sent as `activations`, from the decoded one."""
        return g_BTD


def check_arrays(format_: Format, arrays: Arrays, shape: tuple[int, ...] = ()) -> None:
    """Raise ValueError unless the arrays are a message in this format.

    shape: of the tensor. If it is not known, it follows from the first array.
    """
    specs = tuple(ArraySpec(str(array.dtype), array.shape) for array in arrays)
    if specs and specs[0].shape and not shape:
        shape = format_.tensor_shape(specs[0].shape)
    if not specs or not shape or specs != format_.arrays(shape):
        got = ", ".join(map(str, specs)) or "nothing"
        raise ValueError(f"The codec expects {format_}, but got {got}.")
