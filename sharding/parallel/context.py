"""Context parallelism: each rank has some consecutive tokens of every row, and in attention some heads of all tokens.

All-to-all exchanges turn one into the other (DeepSpeed Ulysses, Jacobs et al., arXiv 2309.14509). Queries, keys and
values travel in one exchange, and nothing is padded: ranks may differ by a token or a head. A key/value head goes to
each rank that has one of its query heads, so there may be fewer of them than ranks.

Legend: B batch, T all tokens of a row, t those of a rank, N query heads, K key/value heads, n and k those of a rank,
H head size, D any width.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.parallel.group import RankGroup
from sharding.plan.token_split import even_ranges

Attend = Callable[[Tensor, Tensor, Tensor, range], Tensor]
"""Maps queries [B, n, T, H], keys and values [B, k, T, H] and the numbers of these query heads to [B, n, T, H]. Equally
many consecutive query heads share each key/value head."""
Heads = Sequence[Sequence[range]]
"""For each of several tensors, the heads that each rank has."""


@dataclass(frozen=True)
class TokenShare:
    """This rank's tokens of the rows of one microbatch. Its methods are collective calls, apart from `cut`."""

    group: RankGroup
    total: int
    """The tokens of a whole row."""

    @property
    def ranges(self) -> tuple[range, ...]:
        """The tokens of each rank."""
        return even_ranges(self.total, self.group.size)

    @property
    def own(self) -> range:
        """The tokens of this rank."""
        return self.ranges[self.group.rank]

    @property
    def fraction(self) -> float:
        """The fraction of a row that this rank's tokens are."""
        return len(self.own) / self.total

    def cut[Rows](self, x_BT: Rows) -> Rows:
        """Return a view of this rank's tokens of a tensor or an array; None for None."""
        if x_BT is None:
            return x_BT
        own: Rows = cast(Any, x_BT)[:, self.own.start : self.own.stop]
        return own

    def scatter(self, x_BTD: Tensor) -> Tensor:
        """Return this rank's tokens of a tensor that all ranks have. Each rank gets the whole gradient."""
        x_BtD: Tensor = _Exchange.apply(self._own_copy, self._gathered, x_BTD)[0]
        return x_BtD

    def gather(self, x_BtD: Tensor) -> Tensor:
        """Return the tokens of all ranks, for a computation that every rank then repeats identically."""
        x_BTD: Tensor = _Exchange.apply(self._gathered, self._own_copy, x_BtD)[0]
        return x_BTD

    def attend(
        self, attend: Attend, q_BNtH: Tensor, k_BKtH: Tensor, v_BKtH: Tensor, kv_head_of: Sequence[int] | None = None
    ) -> Tensor:
        """Return attention's output for this rank's tokens, [B, t, N, H]. This rank calls `attend` for its heads.

        kv_head_of: the key/value head of each query head, unless equally many of those share each.
        """
        count = q_BNtH.shape[1]
        if kv_head_of is None:
            kv_head_of = [head * k_BKtH.shape[1] // count for head in range(count)]
        heads = even_ranges(count, self.group.size)
        kv_heads = [range(kv_head_of[own[0]], kv_head_of[own[-1]] + 1) if own else range(0) for own in heads]
        layout = (heads, kv_heads, kv_heads)
        q_BnTH, k_BkTH, v_BkTH = _Exchange.apply(
            lambda *xs: self._to_heads(xs, layout), lambda *xs: self._to_tokens(xs, layout), q_BNtH, k_BKtH, v_BKtH
        )
        y_BnTH = attend_to_heads(attend, q_BnTH, k_BkTH, v_BkTH, heads[self.group.rank], kv_head_of)
        y_BNtH: Tensor = _Exchange.apply(
            lambda *xs: self._to_tokens(xs, (heads,)), lambda *xs: self._to_heads(xs, (heads,)), y_BnTH
        )[0]
        return y_BNtH.transpose(1, 2)

    def _own_copy(self, x_BTD: Tensor) -> tuple[Tensor]:
        return (self.cut(x_BTD).clone(memory_format=torch.contiguous_format),)

    def _gathered(self, x_BtD: Tensor) -> tuple[Tensor]:
        # As bytes, since a message may have a type that the collectives do not know.
        own = x_BtD.transpose(0, 1).contiguous().view(-1).view(torch.uint8)
        token_bytes = len(own) // len(self.own)
        counts = [len(tokens) * token_bytes for tokens in self.ranges]
        received = self._all_to_all(own.repeat(self.group.size), [len(own)] * self.group.size, counts)
        return (received.view(x_BtD.dtype).view(self.total, len(x_BtD), -1).transpose(0, 1).contiguous(),)

    def _to_heads(self, xs_BNtH: Sequence[Tensor], heads: Heads) -> tuple[Tensor, ...]:
        """Exchange this rank's tokens of all heads for all tokens of its heads: return [B, n, T, H] of each tensor.

        A message has the tokens first, so the results are views of what arrives.

        With queries, keys and values, a flat message is a tensor [t, B, width]. Along the width, it has the receiver's
        heads:

            | its n query heads | its k key heads | its k value heads |
        """
        batch = len(xs_BNtH[0])
        sizes = [x.shape[3] for x in xs_BNtH]
        widths = _widths(heads, sizes)
        counts = [len(self.own) * batch * width for width in widths]
        sent = xs_BNtH[0].new_empty(sum(counts))
        for rank, message in enumerate(torch.split(sent, counts)):
            parts = _parts(message, len(self.own), batch, [held[rank] for held in heads], sizes)
            for part_BntH, x_BNtH, held in zip(parts, xs_BNtH, heads, strict=True):
                part_BntH.copy_(x_BNtH[:, held[rank].start : held[rank].stop])
        rank = self.group.rank
        received = self._all_to_all(sent, counts, [len(tokens) * batch * widths[rank] for tokens in self.ranges])
        return _parts(received, self.total, batch, [held[rank] for held in heads], sizes)

    def _to_tokens(self, xs_BnTH: Sequence[Tensor], heads: Heads) -> tuple[Tensor, ...]:
        """Undo `_to_heads`: return [B, N, t, H] of each tensor. What several ranks have for the same head is added."""
        batch = len(xs_BnTH[0])
        sizes = [x.shape[3] for x in xs_BnTH]
        widths = _widths(heads, sizes)
        tokens = len(self.own)
        if len(xs_BnTH) == 1:
            sent = xs_BnTH[0].permute(2, 0, 1, 3).contiguous().view(-1)  # no copy for a single row
        else:
            sent = torch.cat([x.permute(2, 0, 1, 3).flatten(2) for x in xs_BnTH], 2).view(-1)
        counts = [tokens * batch * width for width in widths]
        sent_counts = [len(theirs) * batch * widths[self.group.rank] for theirs in self.ranges]
        received = self._all_to_all(sent, sent_counts, counts)
        by_rank = [
            _parts(message, tokens, batch, [held[rank] for held in heads], sizes)
            for rank, message in enumerate(torch.split(received, counts))
        ]
        return tuple(_joined_heads(parts, held) for parts, held in zip(zip(*by_rank, strict=True), heads, strict=True))

    def _all_to_all(self, sent: Tensor, sent_counts: list[int], received_counts: list[int]) -> Tensor:
        received = sent.new_empty(sum(received_counts))
        dist.all_to_all_single(received, sent, received_counts, sent_counts, group=self.group.processes)
        return received


def attend_to_heads(
    attend: Attend, q_BnTH: Tensor, k_BkTH: Tensor, v_BkTH: Tensor, heads: range, kv_head_of: Sequence[int]
) -> Tensor:
    """Call `attend` for some query heads, given the key/value heads that they read."""
    if not heads:  # the backward pass still has to reach the exchange, in which the other ranks wait
        return q_BnTH.sum(3, keepdim=True) + k_BkTH.sum(3, keepdim=True) + v_BkTH
    kv_heads = [kv_head_of[head] - kv_head_of[heads[0]] for head in heads]
    # `attend` needs equally many query heads for each key/value head. Otherwise each query head gets its own copy.
    if len({kv_heads.count(kv_head) for kv_head in set(kv_heads)}) > 1:
        k_BkTH, v_BkTH = (torch.stack([x[:, kv_head] for kv_head in kv_heads], 1) for x in (k_BkTH, v_BkTH))
    return attend(q_BnTH, k_BkTH, v_BkTH, heads)


def _widths(heads: Heads, sizes: Sequence[int]) -> list[int]:
    """Return the values that each rank has of one token, of all tensors together."""
    return [sum(len(own) * size for own, size in zip(held, sizes, strict=True)) for held in zip(*heads, strict=True)]


def _parts(message: Tensor, tokens: int, batch: int, heads: list[range], sizes: list[int]) -> tuple[Tensor, ...]:
    """Return the tensors [B, heads, tokens, H] that a flat message consists of, as views."""
    widths = [len(own) * size for own, size in zip(heads, sizes, strict=True)]
    parts = torch.split(message.view(tokens, batch, sum(widths)), widths, 2)
    return tuple(
        part.view(tokens, batch, len(own), size).permute(1, 2, 0, 3)
        for part, own, size in zip(parts, heads, sizes, strict=True)
    )


def _joined_heads(parts_BntH: Sequence[Tensor], heads: Sequence[range]) -> Tensor:
    """Return [B, N, t, H] in the layout of a projection, which has the heads of a token side by side."""
    count = max(own.stop for own in heads)
    if sum(map(len, heads)) == count:
        return torch.cat([part.transpose(1, 2) for part in parts_BntH], 2).transpose(1, 2)
    batch, _, tokens, size = parts_BntH[0].shape
    total_BNtH = parts_BntH[0].new_zeros(batch, tokens, count, size).transpose(1, 2)
    for part_BntH, own in zip(parts_BntH, heads, strict=True):
        total_BNtH[:, own.start : own.stop] += part_BntH
    return total_BNtH


class _Exchange(torch.autograd.Function):
    """Applies one operation of the ranks to some tensors, and another one to their gradients."""

    @staticmethod
    def forward(ctx: Any, there: Callable[..., Any], back: Callable[..., Any], *xs: Tensor) -> Any:
        ctx.back = back
        return there(*xs)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *ctx.back(*gradients)
