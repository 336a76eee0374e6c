"""`transform` for pretrained weights: all channels travel, so the model stays a plain one.

See docs/internals/codecs.md.

Legend: B batch, T tokens, D hidden size, E tokens that travel in bf16, P planes, W bytes of a plane.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from sharding.accelerators import with_float64
from sharding.codecs.base import NOTHING, Arrays, Codec, Known, check_arrays
from sharding.codecs.coefficients.table_size import ROW
from sharding.codecs.formats import AllChannelsFormat
from sharding.codecs.shared_memory import share_memory
from sharding.compression.calibration import Calibration
from sharding.compression.quantizers import (
    ONE,
    TINY,
    decode_rows,
    encode_rows,
    from_logarithm,
    root_mean_square,
    to_logarithm,
)

MASSIVE = 8
"""A token that is this many times as large as the median one travels in bf16 (Sun et al., arXiv 2402.17762)."""
EXACT_SHARE = 0.5
"""The fraction of the planes. If more tokens are massive than fit into it, the first ones travel in bf16."""
STEPS = 64
"""The weight of a token's prediction is a byte, of which this many steps are 1. It is 0 where the prediction is
wrong."""


class AllChannelsCodec(Codec):
    """The codec of one direction. A sequence with a NaN or an infinite value has no finite values after decoding.

    Args:
        format_: of the messages.
        dtype: type of the decoded tensors.
        calibration: of the boundary, if the format has one.
    """

    needs_labels = True

    def __init__(self, format_: AllChannelsFormat, dtype: torch.dtype, calibration: Calibration | None = None) -> None:
        self.format = format_
        self._dtype = dtype
        self.calibration = calibration

    def encode(self, tensor: Tensor, known: Known = NOTHING) -> Arrays:
        """Return the arrays of a message. They are computed on the tensor's device."""
        specs = self.format.arrays(tuple(tensor.shape))
        encode = self._encode_activation if self.format.forward else self._encode_gradient
        planes = specs[1].shape[1]
        figures = specs[3].shape[1] if specs[3:] else 0
        sequences = []
        for number, x_TD in enumerate(tensor.detach().float()):
            length = len(x_TD) if known.lengths is None else known.lengths[number]
            x_TD = pad(x_TD[:length], (0, 0, 0, len(x_TD) - length))
            sequences.append(encode(x_TD, _ids(known, number), planes, figures))
        parts = [torch.stack(part).cpu() for part in zip(*sequences, strict=True)]
        parts[2] = parts[2].view(torch.uint16)
        return tuple(np.ascontiguousarray(part.numpy()) for part in parts[: len(specs)])

    def decode(self, arrays: Arrays, device: str = "cpu", known: Known = NOTHING) -> Tensor:
        """Return the tensor, computed on `device`. Raises ValueError when this codec cannot have made the arrays."""
        check_arrays(self.format, arrays)
        sizes, planes, scales, *others = (share_memory(array).to(device) for array in arrays)
        parts = zip(sizes, planes, scales.view(torch.bfloat16), others[0] if others else sizes[:, 0, :0], strict=True)
        decode = self._decode_activation if self.format.forward else self._decode_gradient
        return torch.stack([decode(*one, _ids(known, number)) for number, one in enumerate(parts)]).to(self._dtype)

    def before_gradient(self, g_BTD: Tensor, activations: Arrays) -> Tensor:
        """Return the gradient times the `received_sizes`."""
        return g_BTD * self.received_sizes(activations, str(g_BTD.device))

    def after_gradient(self, g_BTD: Tensor, x_BTD: Tensor, activations: Arrays, known: Known) -> Tensor:
        """Undo `before_gradient`."""
        return (g_BTD / self.received_sizes(activations, str(g_BTD.device))).to(g_BTD.dtype)

    def received_sizes(self, arrays: Arrays, device: str) -> Tensor:
        """Return the size [B, T, 1] of each token of an activation, relative to the median one.

        Gradients travel multiplied by it: a large token has a small gradient, but changes much with the weights.
        """
        gains_BT = share_memory(arrays[3]).to(device)[:, : arrays[0].shape[1]]
        return from_logarithm(gains_BT.clamp(min=1)).unsqueeze(-1)

    def _encode_activation(self, x_TD: Tensor, ids: Tensor | None, planes: int, figures: int) -> tuple[Tensor, ...]:
        sizes_T1 = root_mean_square(x_TD, -1)
        median = sizes_T1.masked_fill(sizes_T1 == 0, torch.nan).nanmedian().nan_to_num(0)
        scale_1 = (median + 0 * sizes_T1.sum()).bfloat16().view(1)  # no number, unless all tokens are finite
        relative_T1 = sizes_T1 / scale_1.float().clamp(min=TINY)
        gains_T = to_logarithm(relative_T1).squeeze(-1)
        exact_E, left = self._exact(gains_T, planes)
        rounded_T = (gains_T > 0).index_fill(0, exact_E, False)
        u_TD = x_TD / (from_logarithm(gains_T).unsqueeze(-1) * scale_1.float()).clamp(min=TINY)
        u_TD = u_TD.masked_fill(~rounded_T.unsqueeze(-1), 0)
        if self.calibration is not None:
            predicted_TD = self._predicted(ids, x_TD)
            basis_DD = self.calibration.tables(x_TD.device)[1]
            z_TD = u_TD @ basis_DD
            predicted_TD = predicted_TD @ basis_DD
            weights_T = (z_TD * predicted_TD).sum(-1) / predicted_TD.square().sum(-1).clamp(min=TINY)
            others = (weights_T * STEPS).round().nan_to_num(0).clamp(0, 255).to(torch.uint8)
            z_TD = z_TD - others.unsqueeze(-1) / STEPS * predicted_TD
        elif figures > len(x_TD):
            means_D = _to_mean(u_TD.sum(0) / rounded_T.sum().clamp(min=1))
            z_TD, channels_D = _by_channel((u_TD - _from_mean(means_D)) * rounded_T.unsqueeze(-1))
            others = torch.cat((channels_D, means_D))
        else:
            z_TD = u_TD
            others = gains_T[:0]
        sizes_TG, planes_PW = encode_rows(z_TD, left)
        exact_ED = pad(x_TD[exact_E], (0, -x_TD.shape[1] % ROW)).bfloat16()
        planes_PW = torch.cat((planes_PW, exact_ED.flatten().view(torch.uint8).view(-1, ROW // 8)))
        return sizes_TG, planes_PW, scale_1, torch.cat((gains_T, others))

    def _decode_activation(
        self, sizes_TG: Tensor, planes_PW: Tensor, scale_1: Tensor, figures: Tensor, ids: Tensor | None
    ) -> Tensor:
        gains_T = figures[: len(sizes_TG)]
        others = figures[len(sizes_TG) :]
        width = self.format.width
        exact_E, left = self._exact(gains_T, len(planes_PW))
        u_TD = decode_rows(sizes_TG, planes_PW[:left], width)
        if self.calibration is not None:
            inverse_DD = self.calibration.tables(u_TD.device)[2]
            u_TD = u_TD @ inverse_DD + others.unsqueeze(-1) / STEPS * self._predicted(ids, u_TD)
        elif len(others):
            u_TD = _from_channels(u_TD, others[:width]) + _from_mean(others[width:])
        x_TD = u_TD * (from_logarithm(gains_T).unsqueeze(-1) * scale_1.float())
        exact_ED = planes_PW[left:].flatten().clone().view(torch.bfloat16).view(-1, self.format.rows * ROW)
        return x_TD.index_copy_(0, exact_E, exact_ED[:, :width].float() + 0 * scale_1)

    def _encode_gradient(self, g_TD: Tensor, ids: Tensor | None, planes: int, figures: int) -> tuple[Tensor, ...]:
        scale_1 = root_mean_square(with_float64(g_TD).flatten().double(), 0).bfloat16().to(g_TD.device)
        z_TD = g_TD / scale_1.float().clamp(min=TINY)
        channels_D = torch.empty(0, dtype=torch.uint8)
        if self.calibration is not None:
            _, _, inverse_DD, weights_1D = self.calibration.tables(g_TD.device)
            z_TD = z_TD @ inverse_DD.T * weights_1D
        elif figures:
            z_TD, channels_D = _by_channel(z_TD)
        return *encode_rows(z_TD, planes), scale_1, channels_D

    def _decode_gradient(
        self, sizes_TG: Tensor, planes_PW: Tensor, scale_1: Tensor, channels_D: Tensor, ids: Tensor | None
    ) -> Tensor:
        z_TD = decode_rows(sizes_TG, planes_PW, self.format.width)
        if self.calibration is not None:
            _, basis_DD, _, weights_1D = self.calibration.tables(z_TD.device)
            z_TD = z_TD / weights_1D @ basis_DD.T
        elif len(channels_D):
            z_TD = _from_channels(z_TD, channels_D)
        return z_TD * scale_1.float()

    def _exact(self, gains_T: Tensor, planes: int) -> tuple[Tensor, int]:
        """Return the tokens that travel in bf16, and how many planes they leave for the others."""
        each = 16 * self.format.rows
        exact_E = (from_logarithm(gains_T) >= MASSIVE).nonzero().flatten()[: int(EXACT_SHARE * planes / each)]
        return exact_E, planes - each * len(exact_E)

    def _predicted(self, ids: Tensor | None, like_TD: Tensor) -> Tensor:
        """Return the vectors of the tokens' ids. The first token has none."""
        if ids is None or self.calibration is None:
            return torch.zeros_like(like_TD)
        table_VD = self.calibration.tables(like_TD.device)[0]
        return pad(table_VD[ids % len(table_VD)], (0, 0, 1, 0))


def _ids(known: Known, number: int) -> Tensor | None:
    return None if known.ids is None else known.ids[number]


def _to_mean(means_D: Tensor) -> Tensor:
    """Return bytes for the means of channels. Few are large, so the steps grow with them."""
    return (means_D.sign() * means_D.abs().sqrt() * 16).round().nan_to_num(0).add(ONE).clamp(0, 255).to(torch.uint8)


def _from_mean(bytes_D: Tensor) -> Tensor:
    roots_D = (bytes_D.float() - ONE) / 16
    return roots_D * roots_D.abs()


def _by_channel(z_TD: Tensor) -> tuple[Tensor, Tensor]:
    """Return the values divided by the root of their channel's size, the largest channels first, and these roots."""
    channels_D = to_logarithm(root_mean_square(z_TD, 0)[0].sqrt()).clamp(min=1)
    return (z_TD / from_logarithm(channels_D))[:, channels_D.argsort(descending=True, stable=True)], channels_D


def _from_channels(z_TD: Tensor, channels_D: Tensor) -> Tensor:
    return z_TD[:, channels_D.argsort(descending=True, stable=True).argsort()] * from_logarithm(channels_D)
