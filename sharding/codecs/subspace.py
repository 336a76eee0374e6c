"""`transform` for the activations of a model with `model.subspace`. It replaces no channel, so the model stays plain.

Legend: B batch, T tokens, D hidden size, K channels that are sent, F = D - K fixed ones.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from sharding.codecs.base import NOTHING, Arrays, Known
from sharding.codecs.transform import TransformCodec
from sharding.model.subspace import fixed_channels


class SubspaceCodec(TransformCodec):
    """The receiver looks the fixed channels up by the ids. The labels lack a row's first id, so its signs travel."""

    def encode(self, tensor: Tensor, known: Known = NOTHING) -> Arrays:
        """Return the arrays of a message."""
        *coded, scale = super().encode(tensor, known)
        is_positive_BF = tensor.detach()[:, 0, self.format.kept :] > 0
        return *coded, np.packbits(is_positive_BF.cpu().numpy(), axis=-1), scale

    def decode(self, arrays: Arrays, device: str = "cpu", known: Known = NOTHING) -> Tensor:
        """Return the tensor, computed on `device`. Raises ValueError for other arrays, and without the ids."""
        if known.ids is None:
            raise ValueError("The codec needs the token ids of a model with model.subspace.")
        kept = self.format.kept
        width = self.format.width
        x_BTK = self._sent_channels(arrays, device, known.ids)
        first_BF = torch.from_numpy(np.unpackbits(arrays[-2], axis=-1, count=width - kept)).to(x_BTK) * 2 - 1
        fixed_BTF = torch.cat((first_BF[:, None], fixed_channels(known.ids.long(), kept, width)), 1)
        return torch.cat((x_BTK, fixed_BTF), -1).to(self._dtype)
