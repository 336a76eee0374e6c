"""What both sides of a boundary learn about a pretrained model before it trains: a vector for each id, and a basis.

An error e of an activation raises the loss by about e S e, with the covariance S of the gradients. With S = L L', all
errors of x L are equally harmful, so the basis is the principal directions of x L, less what the ids predict. In the
dual basis the gradients are uncorrelated, too. Their errors matter most where the activations vary.

The sums are of integers and exact, so their order does not matter, and what follows from them has the same bits on all
machines. So both sides and all replicas have the same calibration, without a message between them.

Legend: B batch, T tokens, N tokens that are observed, D hidden size, V rows of the table.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torch.nn.functional import pad

from sharding.accelerators import with_float64
from sharding.codecs.base import Arrays, Codec
from sharding.codecs.coefficients.table_size import ROW, calibration_sums
from sharding.compression.quantized import QuantizedCodec
from sharding.optimizers.exact_products import cholesky, exact_product, gram_schmidt

UNIT = 16
"""A token is observed as integers with this root mean square."""
DIGIT = 2.0**13
"""A sum of products travels as two digits of this base: float32 adds 4,096 of them exactly, up to a total of 2^37."""
PRIOR = 1.0
"""An id that is seen this many times has a vector halfway between their mean and that of all tokens."""

# Shares of the mean variance that are added in all directions: a few thousand tokens do not show every one.
GRADIENT_RIDGE = 0.2
RIDGE = 0.05

ITERATIONS = 6
"""The number of rounds of the orthogonal iteration. The directions within a row need not be exact."""


class Calibration:
    """The calibration of one boundary. Until it is finished, it holds the sums of the steps so far.

    Args:
        vocab_size: number of token ids.
        width: hidden size.
    """

    def __init__(self, vocab_size: int, width: int) -> None:
        self._parts = calibration_sums(vocab_size, width)
        self._width = width
        self.sums_shape = torch.Size([sum(self._parts)])
        """The shape of what `observe` returns."""
        self.state = torch.zeros(1 + sum(self._parts))
        """Whether it is finished, then the sums or the result. Zeros have learned nothing. Do not write to it."""
        self._tables: tuple[Tensor, ...] = ()

    def observe(self, x_BTD: Tensor, g_BTD: Tensor, ids: Tensor) -> Tensor:
        """Return sums over a microbatch's activations and gradients, to be added over all of the step.

        The first token of a sequence has no id in `ids` [B, T - 1], and one without a gradient does not matter.
        """
        device = x_BTD.device
        x_BTD, g_BTD, ids = map(with_float64, (x_BTD, g_BTD, ids))
        x_ND = x_BTD[:, 1:].flatten(0, 1)
        g_ND = g_BTD[:, 1:].flatten(0, 1)
        seen_N = g_ND.any(-1) & x_ND.any(-1) & g_ND.isfinite().all(-1) & x_ND.isfinite().all(-1)
        x_ND = _integers(x_ND[seen_N])
        g_ND = _integers(g_ND[seen_N])
        rows_N = ids.flatten()[seen_N] % self._parts[0]
        by_id_VD = x_ND.new_zeros(self._parts[0], self._width).index_add_(0, rows_N, x_ND)
        upper = self._upper(x_ND.device)
        products = torch.cat(((x_ND.T @ x_ND)[upper], (g_ND.T @ g_ND)[upper]))
        counts_V = torch.bincount(rows_N, minlength=self._parts[0])
        return torch.cat((counts_V.float(), by_id_VD.flatten().float(), _digits(products))).to(device)

    def observe_messages(
        self, codecs: tuple[Codec, Codec], messages: tuple[Arrays, Arrays], ids: Tensor, device: str
    ) -> Tensor:
        """Decode a microbatch's activations and gradients, and `observe` them."""
        forward, backward = codecs
        activations, gradients = messages
        assert isinstance(forward, QuantizedCodec)
        assert isinstance(backward, QuantizedCodec)
        # In fp32, as the sides may compute with different types.
        x_BTD = QuantizedCodec(forward.format, torch.float32).decode(activations, device)
        g_BTD = QuantizedCodec(backward.format, torch.float32).decode(gradients, device)
        return self.observe(x_BTD, g_BTD, ids)

    def add(self, sums: Tensor) -> None:
        """Take the sums of a step. If the calibration was finished, another one begins."""
        total = sums.cpu().double().nan_to_num(0, 0, 0) + (0 if self.state[0] else self.state[1:])
        counts_V, by_id, digits = torch.split(total, self._parts)
        self.load(pad(torch.cat((counts_V.float(), by_id.float(), _digits(_from_digits(digits)))), (1, 0)))

    def finish(self) -> None:
        """Replace the sums by what follows from them."""
        counts_V, by_id, digits = torch.split(self.state[1:].double(), self._parts)
        counts_V1 = counts_V.clamp(min=0).unsqueeze(-1)
        by_id_VD = by_id.view(-1, self._width)
        products_DD, gradients_DD = map(self._symmetric, _from_digits(digits).chunk(2))
        tokens = max(1.0, float(counts_V1.sum()))
        mean_1D = by_id_VD.sum(0, keepdim=True) / tokens
        centered_VD = by_id_VD - counts_V1 * mean_1D
        table_VD = (mean_1D + centered_VD / (counts_V1 + PRIOR)) / UNIT
        # An id that was seen once predicts its own token well, but that says nothing about others.
        explained_V1 = (counts_V1 - 1).clamp(min=0) / (counts_V1.clamp(min=1) * (counts_V1 + PRIOR))
        left_DD = products_DD - tokens * mean_1D.T * mean_1D - exact_product(centered_VD.T, centered_VD * explained_V1)
        result = torch.cat([one.flatten() for one in (table_VD, *_bases(left_DD, gradients_DD))]).float()
        state = torch.zeros_like(self.state)
        if counts_V1.any() and result.isfinite().all():  # else the check of the codec shows what that costs
            state[0] = 1
            state[1 : 1 + len(result)] = result
        self.load(state)

    def load(self, state: Tensor) -> None:
        """Continue with the state of another calibration."""
        self.state = state.to("cpu", torch.float32).clone()
        self._tables = ()

    def tables(self, device: torch.device) -> tuple[Tensor, ...]:
        """Return the vectors of ids [V, D], the basis [D, D] and its inverse, and the weights [D] of the dual basis.

        Before the calibration is finished, they change nothing.
        """
        if not self._tables:
            rows = self._parts[0]
            width = self._width
            found = torch.split(
                self.state[1 : 1 + (rows + 2 * width + 1) * width].view(-1, width), [rows, width, width, 1]
            )
            nothing = torch.zeros(rows, width), torch.eye(width), torch.eye(width), torch.ones(1, width)
            self._tables = tuple(found) if self.state[0] else nothing
        self._tables = tuple(one.to(device) for one in self._tables)
        return self._tables

    def _upper(self, device: torch.device) -> Tensor:
        return torch.ones(self._width, self._width, dtype=torch.bool, device=device).triu()

    def _symmetric(self, triangle: Tensor) -> Tensor:
        upper_DD = triangle.new_zeros(self._width, self._width).masked_scatter_(self._upper(triangle.device), triangle)
        return upper_DD + upper_DD.triu(1).T


def _bases(activations_DD: Tensor, gradients_DD: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the basis for these covariances, its inverse, and the weights of the dual basis."""
    lower_DD, inverse_DD = cholesky(_regularized(gradients_DD, GRADIENT_RIDGE))
    weighted_DD = exact_product(exact_product(lower_DD.T, _regularized(activations_DD, 0)), lower_DD)
    weighted_DD = _regularized(weighted_DD, RIDGE)
    turned_DD = weighted_DD[:, weighted_DD.diagonal().argsort(descending=True, stable=True)]
    for _ in range(ITERATIONS):
        directions_DD = gram_schmidt(turned_DD)
        turned_DD = exact_product(weighted_DD, directions_DD)
    variances_D, order_D = exact_product(directions_DD.T, turned_DD).diagonal().sort(descending=True, stable=True)
    directions_DD = directions_DD[:, order_D]
    sizes_D = variances_D.sqrt()
    # The rotation of a row spreads its error evenly. That is smallest if values are divided by the root of their size.
    roots_D = torch.cat([(row / (math.fsum(row.tolist()) / len(row))).sqrt() for row in torch.split(sizes_D, ROW)])
    basis_DD = exact_product(lower_DD, directions_DD) / roots_D
    return basis_DD, exact_product(directions_DD.T, inverse_DD) * roots_D.unsqueeze(-1), (sizes_D / roots_D.square())


def _regularized(covariance_DD: Tensor, ridge: float) -> Tensor:
    """Return the matrix relative to its mean variance, with `ridge` more in all directions."""
    mean = math.fsum(covariance_DD.diagonal().tolist()) / len(covariance_DD)
    return covariance_DD / mean + ridge * torch.eye(len(covariance_DD), dtype=torch.float64)


def _integers(x_ND: Tensor) -> Tensor:
    """Return the tokens with a root mean square of UNIT, rounded, in float64. No sum in this rounds."""
    x_ND = x_ND.double()
    x_ND = (x_ND / x_ND.abs().amax(-1, keepdim=True) * 2**16).round()
    return (x_ND * UNIT / (x_ND.square().sum(-1, keepdim=True) / x_ND.shape[1]).sqrt()).round()


def _digits(integers: Tensor) -> Tensor:
    high = (integers / DIGIT).round()
    return torch.cat((high, integers - DIGIT * high)).float() + 0.0  # -0 would have other bits


def _from_digits(digits: Tensor) -> Tensor:
    high, low = digits.chunk(2)
    return DIGIT * high + low
