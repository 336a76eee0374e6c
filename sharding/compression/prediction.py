"""What both sides of a boundary know about its tensors, because both have seen the same messages.

A token's activation depends mostly on its id and that before, its gradient on the next id, which is the target of the
loss, and its own. So both sides keep a vector for each id and place, whose sum is the prediction, and an orthonormal
basis in which the differences from the prediction have few large coefficients.

Both sides correct them with sums over all tokens of a step. The stages add these sums in another order, so the last
bits differ. The sums depend on the messages only, not on what was learned, so such differences are never amplified.

Legend: B batch, T tokens, N = B x T, K channels, V rows of the table: two for each id.
"""

from __future__ import annotations

import math
from concurrent.futures import Executor, Future

import torch
from torch import Tensor

from sharding.codecs.coefficients.table_size import LISTED, learned_sums
from sharding.optimizers.exact_products import gram_schmidt, precise_multiplier, precise_product

PRIOR = 4.0
"""An id that is seen this many times in a step gets half of its correction."""
TURN = 0.3
"""Weight of the covariances in the orthogonal iteration of a step. With more, the basis follows their noise."""
ROWS_AT_ONCE = 2 * (LISTED + 1)
"""A larger table is corrected in blocks, since an exact product makes several copies in float64."""
RIDGE = 1e-4
"""Share of the mean variance that is added to each, so that directions without any stay as they are."""


class Prediction:
    """The prediction and the basis of the activations or gradients at one boundary.

    Activations are relative to the size of their token, and gradients to that of their sequence: both change as a
    model trains.

    Args:
        vocab_size: number of token ids.
        kept: number of channels.
        rate: share of a step's mean error by which each of a token's two vectors is corrected; at most 0.5. With 0,
            only the basis is learned.
        listed: see `TransformFormat`.
    """

    def __init__(self, vocab_size: int, kept: int, rate: float, listed: int | None = None) -> None:
        self._parts = learned_sums(vocab_size, kept, listed)
        self._ids = self._parts[0] // 2
        self.unlisted = self._ids - 1
        """An id that has no prediction of its own."""
        self._kept = kept
        self._rate = rate
        self._table_VK = torch.zeros(2 * self._ids, kept)
        self._basis_KK = torch.eye(kept)
        self._learning: Future[None] | None = None
        self.sums_shape = torch.Size([sum(self._parts)])
        """The shape of what `observe` returns."""

    def observe(self, z_BTK: Tensor, ids: Tensor) -> Tensor:
        """Return sums over the tokens of a message: counts of ids, coefficients for each id, products of coefficients.

        Args:
            z_BTK: the message: the difference from the prediction, in the basis.
            ids: [B, T + 1]. Each token is predicted from its place and the next one.
        """
        z_NK = z_BTK.flatten(0, 1)
        (before_N, after_N) = self._rows_of(ids)
        rows = torch.cat((before_N, after_N))
        counts_V = z_NK.new_zeros(2 * self._ids).index_add_(0, rows, z_NK.new_ones(len(rows)))  # bincount would wait
        errors_VK = z_NK.new_zeros(self._table_VK.shape).index_add_(0, before_N, z_NK).index_add_(0, after_N, z_NK)
        return torch.cat((counts_V, errors_VK.flatten(), (z_NK.T @ z_NK).flatten()))

    def learn(self, sums: Tensor, device: str = "cpu") -> None:
        """Correct prediction and basis with the sums over all tokens of a step, on a device that has float64.

        The result has the same bits on all machines, because replicas prove their state by its hash.
        """
        self._finish_learning()
        self._learn(sums, device)

    def learn_in(self, thread: Executor, sums: Tensor) -> None:
        """Begin to `learn` on the CPU, from sums that stay as they are. Whatever needs the result waits for it."""
        self._finish_learning()
        self._learning = thread.submit(self._learn, sums, "cpu")

    def _finish_learning(self) -> None:
        if (learning := self._learning) is not None:
            learning.result()
            self._learning = None

    def _learn(self, sums: Tensor, device: str) -> None:
        counts_V, errors, products = torch.split(sums, self._parts)
        basis_KK = self._basis_KK.to(device).double()
        self._table_VK = self._table_VK.to(device, copy=True)
        if self._rate:
            self._correct_table(_finite(counts_V, device), errors.view(-1, self._kept), basis_KK)
        else:
            self._table_VK.zero_()  # it may have been loaded from a run with other settings
        products_KK = _finite(products, device).view(self._kept, -1)
        if (variances_K := products_KK.diagonal()).any():
            ridge = RIDGE * math.fsum(variances_K.tolist()) / self._kept
            damped_KK = TURN * products_KK + ((1 - TURN) * variances_K + ridge).diag()
            if (turned_KK := gram_schmidt(precise_product(basis_KK, damped_KK))).isfinite().all():
                self._basis_KK = turned_KK.float().contiguous()

    def _correct_table(self, counts_V: Tensor, errors_VK: Tensor, basis_KK: Tensor) -> None:
        seen_V1 = (counts_V.clamp(min=0) + PRIOR).unsqueeze(-1)
        out_of_basis = precise_multiplier(basis_KK.T)
        for first in range(0, len(seen_V1), ROWS_AT_ONCE):
            rows = slice(first, first + ROWS_AT_ONCE)
            means_VK = _finite(errors_VK[rows], basis_KK.device).div_(seen_V1[rows])
            self._table_VK[rows] = out_of_basis(means_VK).mul_(self._rate).add_(self._table_VK[rows])

    @property
    def state(self) -> Tensor:
        """Table and basis as one fp32 vector."""
        self._finish_learning()
        return torch.cat((self._table_VK.cpu(), self._basis_KK.cpu())).flatten()

    def load(self, state: Tensor) -> None:
        """Continue with the state of another prediction. A state of zeros has learned nothing."""
        self._finish_learning()
        rows = state.to("cpu", torch.float32).clone().view(-1, self._kept)
        self._table_VK = rows[: -self._kept]
        basis_KK = rows[-self._kept :]
        self._basis_KK = basis_KK if basis_KK.any() else torch.eye(self._kept)

    def of(self, ids: Tensor) -> Tensor:
        """Return the prediction [B, T, K] for ids [B, T + 1]."""
        self._finish_learning()
        self._table_VK = self._table_VK.to(ids.device)
        before_NK, after_NK = (self._table_VK.index_select(0, rows_N) for rows_N in self._rows_of(ids))
        return before_NK.add_(after_NK).view(len(ids), -1, self._kept)

    def basis(self, device: torch.device) -> Tensor:
        """Return the orthonormal basis [K, K], a direction in each column."""
        self._finish_learning()
        self._basis_KK = self._basis_KK.to(device)
        return self._basis_KK

    def _rows_of(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        rows = ids.long().clamp(max=self._ids - 1)
        return rows[:, :-1].flatten(), rows[:, 1:].flatten() + self._ids


def _finite(sums: Tensor, device: torch.device | str) -> Tensor:
    """Return a copy in float64, with zero for what is not finite."""
    return sums.to(device).nan_to_num(0, 0, 0).double()
