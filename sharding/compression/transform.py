"""Sends the first channels of a tensor: what the other side cannot predict of them, with few bits.

See docs/internals/codecs.md.

Legend: B batch, T tokens, D hidden size, K channels that are sent.

1. Channels. The receiver fills those that are not sent with fixed vectors for the last three token ids.
2. Gains. One byte gives each token's size. Its activation is divided by it and its gradient multiplied. Without both,
   large tokens grow until the training diverges.
3. Prediction. The sender subtracts learned vectors for the token and its neighbour.
4. Basis. The rest is sent in its principal directions, with one more bit for each doubling of a coefficient.
5. Rounding. Values go to Lloyd-Max levels. Each token of a gradient is rotated differently first (EDEN, arXiv
   2108.08842): a small error that similar tokens have in common stops the training, and a large one that cancels does
   not.
6. The sender adds the gradient of the rounding, so the model learns to send what is easy to round. Activations get 65 %
   of the bits, since their rounding costs most.

With `codec.rotate`, activations are rotated like gradients, and both get the same bits. The levels then no longer clip
a coefficient that is large in only a few tokens. Equal bits also suit a lab's symmetric link.

With local steps or rounded averages, the sums from which it learns are collected at distances of an eighth of the steps
so far: at most one round at 32 bits, and 16 rounds at 4.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import pad

from sharding.codecs.base import NOTHING, Arrays, Known, check_arrays
from sharding.codecs.coefficients.filling import filling
from sharding.codecs.formats import TransformFormat
from sharding.codecs.learning import LearningCodec
from sharding.codecs.shared_memory import on_device, to_arrays
from sharding.compression.prediction import Prediction
from sharding.compression.quantizers import (
    TINY,
    decode_matrix,
    decode_rotated,
    encode_matrix,
    encode_rotated,
    from_logarithm,
    root_mean_square,
    to_logarithm,
)

SMALLEST_SHARE = 1e-3
"""The smallest fraction of the mean variance. Smaller coefficients have one bit anyway, so their size does not matter
to the others."""


class TransformCodec(LearningCodec):
    """Predictive transform coding. Both sides learn prediction and basis from the messages of each step.

    A sequence with a NaN or an infinite value in the sent channels has no finite values there after decoding, so a
    training that diverges is noticed.

    Args:
        format_: of the messages.
        dtype: type of the decoded tensors.
        vocab_size: number of token ids.
        predicts: whether it learns a prediction beside the basis.
    """

    needs_labels = True

    def __init__(self, format_: TransformFormat, dtype: torch.dtype, vocab_size: int, predicts: bool = True) -> None:
        self.format = format_
        self._dtype = dtype
        rate = predicts * (0.5 if format_.forward else 0.3)
        self.prediction: Prediction = Prediction(vocab_size, format_.kept, rate, format_.listed)
        self._unpacked: tuple[Arrays, Tensor] | None = None
        """The last message with its coefficients, which `observe` needs right after the gradient."""

    def encode(self, tensor: Tensor, known: Known = NOTHING) -> Arrays:
        """Return the arrays of a message. They are computed on the tensor's device."""
        x_BTK = tensor.detach()[..., : self.format.kept].float()
        scale_B1 = root_mean_square(x_BTK.flatten(1), -1).bfloat16()
        x_BTK = x_BTK / scale_B1.float().clamp(min=TINY).unsqueeze(-1)
        planes = self.format.arrays(tuple(tensor.shape))[1].shape[-2]
        if self.format.forward:
            gains_BT1 = to_logarithm(root_mean_square(x_BTK, -1)).clamp_(min=1)
            z_BTK = self._unpredicted(x_BTK / from_logarithm(gains_BT1), known.ids)
            rounded = encode_matrix(z_BTK.mT, planes) if self.format.by_channel else encode_rotated(z_BTK, planes)
            parts = *rounded[:2], gains_BT1.squeeze(-1), *rounded[2:]
        else:
            parts = encode_rotated(self._unpredicted(x_BTK, known.ids), planes)
        return to_arrays((*parts, scale_B1.view(torch.uint16)))

    def decode(self, arrays: Arrays, device: str = "cpu", known: Known = NOTHING) -> Tensor:
        """Return the tensor, computed on `device`. Raises ValueError when this codec cannot have made the arrays."""
        z_BTK = self._coefficients(arrays, device, known.ids)
        x_BTK = z_BTK @ self.prediction.basis(z_BTK.device).T
        if known.ids is not None:
            x_BTK = x_BTK + self.prediction.of(self._predictors(known.ids))
        x_BTK = x_BTK * self._sizes(arrays, device)
        if known.ids is None or not self.format.forward:
            return pad(x_BTK, (0, self.format.width - self.format.kept)).to(self._dtype)
        return torch.cat((x_BTK, filling(known.ids, self.format.width - self.format.kept)), -1).to(self._dtype)

    def travelled(self, x_BTD: Tensor) -> Tensor:
        """Return the channels that were sent."""
        return x_BTD[..., : self.format.kept]

    def before_gradient(self, g_BTD: Tensor, activations: Arrays) -> Tensor:
        """Return the gradient times the `received_sizes`."""
        return g_BTD * self.received_sizes(activations, str(g_BTD.device))

    def after_gradient(self, g_BTD: Tensor, x_BTD: Tensor, activations: Arrays, known: Known) -> Tensor:
        """Undo `before_gradient`, and add the `gradient_of_rounding`."""
        g_BTD = (g_BTD / self.received_sizes(activations, str(g_BTD.device))).to(g_BTD.dtype)
        return g_BTD + self.gradient_of_rounding(x_BTD, g_BTD, activations, known)

    def received_sizes(self, arrays: Arrays, device: str) -> Tensor:
        """Return the root mean square [B, T, 1] of each token of an activation, with its filled channels; 1 if it is 0.

        Gradients travel multiplied by it. A large token has a small gradient, but changes much with the weights. With
        the same error as the others, it would dominate the gradient of the weights, and grow without a limit.
        """
        share = self.format.kept / self.format.width
        sizes_BT1 = (share * self._sizes(arrays, device).square() + (1 - share)).sqrt()
        return sizes_BT1.masked_fill_(sizes_BT1 == 0, 1)

    def gradient_of_rounding(self, x_BTD: Tensor, g_BTD: Tensor, arrays: Arrays, known: Known) -> Tensor:
        """Return the gradient [B, T, D] that an activation has because the size of its rounding error depends on it.

        With a fixed number of bits, the error of a token grows with its own size, and with the geometric mean of the
        coefficients' sizes in its sequence. The product of error and gradient is what that adds to the loss. So the
        model learns to send what is easy to round, as it learns step sizes in LSQ (Esser et al., arXiv 1902.08153).

        Args:
            x_BTD: the activation that was sent as `arrays`.
            g_BTD: the gradient that has come back.
        """
        kept = self.format.kept
        device = str(x_BTD.device)
        sizes_BT1 = self._sizes(arrays, device).clamp(min=TINY)
        basis_KK = self.prediction.basis(x_BTD.device)
        x_BTK = x_BTD.detach()[..., :kept].float() / sizes_BT1
        z_BTK = self._unpredicted(x_BTK, known.ids)
        error_BTK = (self._coefficients(arrays, device, known.ids) - z_BTK) @ basis_KK.T
        harm_BT1 = (g_BTD[..., :kept].float() * error_BTK).sum(-1, keepdim=True)
        squares_B1K = z_BTK.square().sum(1, keepdim=True)
        growth_BTK = z_BTK / (squares_B1K + SMALLEST_SHARE * squares_B1K.mean(-1, keepdim=True) + TINY) / kept
        of_direction_BTK = (harm_BT1 * sizes_BT1).sum(1, keepdim=True) / sizes_BT1 * growth_BTK @ basis_KK.T
        of_size_BT1 = harm_BT1 - (of_direction_BTK * x_BTK).sum(-1, keepdim=True)
        return pad(of_direction_BTK + of_size_BT1 / kept * x_BTK, (0, self.format.width - kept)).to(g_BTD.dtype)

    def observe(self, arrays: Arrays, device: str, known: Known) -> Tensor:
        """Return what both sides learn from a message: sums to be added over all messages of the step."""
        assert known.ids is not None
        z_BTK = self._coefficients(arrays, device, known.ids)
        self._unpacked = None
        return self.prediction.observe(z_BTK, self._predictors(known.ids))

    def _unpredicted(self, x_BTK: Tensor, ids: Tensor | None) -> Tensor:
        """Return the coefficients [B, T, K] before rounding, of channels that were divided by their `_sizes`."""
        if ids is not None:
            x_BTK = x_BTK - self.prediction.of(self._predictors(ids))
        return x_BTK @ self.prediction.basis(x_BTK.device)

    def _sizes(self, arrays: Arrays, device: str) -> Tensor:
        """Return what a message is relative to: the size of each token [B, T, 1], or for gradients of each sequence.

        Some tokens have far larger activations than the others (Sun et al., arXiv 2402.17762). Without a gain for each
        token, they would be clipped and make the others less accurate.
        """
        scale_B11 = on_device(arrays[-1], device).view(torch.bfloat16).float().unsqueeze(-1)
        if not self.format.forward:
            return scale_B11
        return scale_B11 * from_logarithm(on_device(arrays[2], device)).unsqueeze(-1)

    def _coefficients(self, arrays: Arrays, device: str, ids: Tensor | None) -> Tensor:
        check_arrays(self.format, arrays, () if ids is None else (len(ids), ids.shape[1] + 1, self.format.width))
        if self._unpacked is None or self._unpacked[0] is not arrays:
            self._unpacked = arrays, self._unpack(arrays, device)
        return self._unpacked[1].to(device)

    def _unpack(self, arrays: Arrays, device: str) -> Tensor:
        parts = [on_device(array, device) for array in arrays[:-1]]
        if not self.format.by_channel:
            return decode_rotated(parts[0], parts[1], parts[-1])
        return decode_matrix(parts[0], parts[1], parts[2].shape[1]).mT

    def _predictors(self, ids: Tensor) -> Tensor:
        """Return [B, T + 1] ids, with an unlisted one where `ids` has none.

        A token's activation is predicted from its id and that before, its gradient from its id and the next one.
        """
        return pad(ids, (2, 0) if self.format.forward else (1, 1), value=self.prediction.unlisted)
