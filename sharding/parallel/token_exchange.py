"""Copies tokens to the experts that they have chosen, on this rank or on others, and sums what comes back.

With expert parallelism, a token travels once to each rank that has some of its experts (all-to-all, as in GShard, arXiv
2006.16668), and that rank returns their sum. The sizes of the messages follow the routing, so no token is dropped.

No pass adds to scattered rows, which a GPU would do in any order. So a repeated microbatch gives the same bits.

Legend: N tokens, K choices of each token, R rows (choices that count), M tokens that arrive, P ranks, D hidden size.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from sharding.parallel.group import RankGroup


@dataclass(frozen=True)
class TokenCopies:
    """Says which rows are copies of which token."""

    tokens: Tensor
    """The token of each row, [R]."""
    places: Tensor
    """The rows of each token: [N, K] if all have equally many, and else [R], one token after the other."""
    counts: Tensor | None = None
    """The number of each token's rows, [N], if it varies."""

    def spread(self, x_ND: Tensor) -> Tensor:
        """Return the rows, [R, D]."""
        x_RD: Tensor = _Spread.apply(x_ND, self)
        return x_RD

    def collect(self, y_RD: Tensor) -> Tensor:
        """Return the sum of each token's rows, [N, D]. It is the transpose of `spread`."""
        y_ND: Tensor = _Collect.apply(y_RD, self)
        return y_ND


@dataclass(frozen=True)
class SortedChoices:
    """One row for each choice of a token, sorted by what is chosen: an expert, or a rank.

    If token 0 has chosen the experts 5 and 3, and token 1 the experts 4 and 5, there are four rows:

        chosen             [3, 4, 5, 5]
        of_tokens.tokens   [0, 1, 0, 1]
        of_tokens.places   [[2, 0], [1, 3]]
    """

    chosen: Tensor
    """What each row has chosen, [R]."""
    of_tokens: TokenCopies
    of_choices: TokenCopies
    """The same rows as copies of the N x K choices, such as of their weights."""

    @classmethod
    def of(cls, chosen_NK: Tensor) -> SortedChoices:
        """Sort all choices. This does not wait for the device."""
        chosen_R, order_R = chosen_NK.flatten().long().sort(stable=True)
        places_NK = order_R.argsort().view(chosen_NK.shape)
        of_tokens = TokenCopies(order_R // chosen_NK.shape[-1], places_NK)
        return cls(chosen_R, of_tokens, TokenCopies(order_R, places_NK.view(-1, 1)))

    @classmethod
    def among(cls, chosen_NK: Tensor, counts_NK: Tensor, rows: int | None = None) -> SortedChoices:
        """Sort the choices for which `counts_NK` is true. Unless `rows` is their number, this waits for the device."""
        rows = int(counts_NK.sum()) if rows is None else rows
        # Choices that do not count get the largest key, so they sort to the end and are cut off.
        last = torch.iinfo(torch.int32).max
        chosen, order = chosen_NK.int().where(counts_NK, last).flatten().sort(stable=True)
        order_R = order[:rows]
        places_R = order_R.argsort()
        of_tokens = TokenCopies(order_R // chosen_NK.shape[-1], places_R, counts_NK.sum(1))
        return cls(chosen[:rows].long(), of_tokens, TokenCopies(order_R, places_R, counts_NK.flatten().long()))


def _sum_of_rows(rows_RD: Tensor, copies: TokenCopies) -> Tensor:
    """Return the sum of each token's rows, with one pass over them."""
    rows_RD = rows_RD.detach().contiguous()
    if copies.counts is None:
        if copies.places.shape[1] == 1:
            return rows_RD.index_select(0, copies.places[:, 0])
        return nn.functional.embedding_bag(copies.places, rows_RD, mode="sum")
    if not len(rows_RD):
        return rows_RD.new_zeros(len(copies.counts), rows_RD.shape[1])
    starts_N = copies.counts.cumsum(0) - copies.counts
    return nn.functional.embedding_bag(copies.places, rows_RD, starts_N, mode="sum")


class _Spread(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x_ND: Tensor, copies: TokenCopies) -> Tensor:
        ctx.copies = copies
        return x_ND.index_select(0, copies.tokens)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return _sum_of_rows(gradients[0], ctx.copies), None


class _Collect(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, y_RD: Tensor, copies: TokenCopies) -> Tensor:
        ctx.tokens_R = copies.tokens
        return _sum_of_rows(y_RD, copies)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return gradients[0].index_select(0, ctx.tokens_R), None


Compute = Callable[[Tensor, SortedChoices, Tensor], Tensor]
"""Takes tokens [M, D], their choices among this rank's experts and the weights [M, K]. Returns the sums [M, D]."""


@dataclass(frozen=True)
class ExpertPlacement:
    """Where the experts of a layer are that can compute this rank's tokens."""

    ranks: RankGroup
    """The expert parallel ranks."""
    held: Sequence[range]
    """The experts of each of them. With tensor parallelism, these are only some of the layer's."""

    @property
    def own(self) -> range:
        """This rank's experts."""
        return self.held[self.ranks.rank]

    def routed(self, compute: Compute, x_ND: Tensor, chosen_NK: Tensor, weights_NK: Tensor) -> Tensor:
        """Return the weighted sum of each token's experts, as far as they are in `held`. A collective call."""
        if self.ranks.size == 1:
            return compute(x_ND, SortedChoices.among(chosen_NK, _is_in(chosen_NK, self.own)), weights_NK)
        # 1. Tell each rank how many tokens it gets, and how many rows they make. Only this waits for the device.
        choices_NP = torch.stack([_is_in(chosen_NK, experts).sum(1) for experts in self.held], 1)
        travels_NP = choices_NP > 0
        sizes_2P2 = choices_NP.new_empty(2, self.ranks.size, 2)
        torch.stack((travels_NP.sum(0), choices_NP.sum(0)), 1, out=sizes_2P2[0])
        dist.all_to_all_single(sizes_2P2[1], sizes_2P2[0], group=self.ranks.processes)
        (sent, _), (received, rows) = sizes_2P2.mT.tolist()
        route = _Route(sent, received, self.ranks.processes)
        # 2. Send the tokens. Their choices go with the weights, since fp32 holds an expert's number exactly.
        ranks_NP = torch.arange(self.ranks.size, device=x_ND.device).expand_as(travels_NP)
        copies = SortedChoices.among(ranks_NP, travels_NP, sum(sent)).of_tokens
        routing = torch.cat((weights_NK.float(), chosen_NK.float()), 1)
        x_MD, routing = _Exchange.apply(route, copies.spread(x_ND), copies.spread(routing))
        weights_MK, chosen_MK = routing.chunk(2, 1)
        chosen_MK = chosen_MK.detach().int()
        # 3. Compute, and send the sums back.
        y_MD = compute(x_MD, SortedChoices.among(chosen_MK, _is_in(chosen_MK, self.own), sum(rows)), weights_MK)
        (returned,) = _Exchange.apply(route.back, y_MD)
        return copies.collect(returned)


def _is_in(chosen: Tensor, experts: range) -> Tensor:
    return (chosen >= experts.start) & (chosen < experts.stop)


@dataclass(frozen=True)
class _Route:
    """The numbers of rows that this rank sends to each rank, and receives from each."""

    sent: list[int]
    received: list[int]
    processes: dist.ProcessGroup | None

    @property
    def back(self) -> _Route:
        return _Route(self.received, self.sent, self.processes)

    def exchange(self, *tensors: Tensor) -> tuple[Tensor, ...]:
        """Return the rows that arrive of each tensor."""
        arrived = tuple(tensor.new_empty(sum(self.received), tensor.shape[1]) for tensor in tensors)
        calls: list[Any] = [
            dist.all_to_all_single(target, tensor.contiguous(), self.received, self.sent, self.processes, async_op=True)
            for target, tensor in zip(arrived, tensors, strict=True)
        ]
        for call in calls:
            call.wait()
        return arrived


class _Exchange(torch.autograd.Function):
    """Sends rows along a route, and their gradients back. It saves nothing, so a recomputation may end before it."""

    @staticmethod
    def forward(ctx: Any, route: _Route, *tensors: Tensor) -> tuple[Tensor, ...]:
        ctx.route = route
        return route.exchange(*tensors)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return None, *ctx.route.back.exchange(*gradients)
