"""The keys and values of all sequences of a stage, in blocks of one pool (Kwon et al., arXiv 2309.06180).

A sequence takes a block when it needs one. Attention gathers the blocks of many sequences and calls torch's kernel once
for all of them. Gathering copies a whole cache for each token, so a sequence's blocks are kept consecutive while there
is room for that. Its attention then reads a view of the pool, without a copy. A *slot* is the id of a sequence.

Legend: R rows, B sequences, T new tokens of a sequence, S its tokens so far, N query heads, K key/value heads, G query
heads for each of those, H head size.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from sharding.codecs.shared_memory import on_device
from sharding.generation.batch import BLOCK, blocks_for
from sharding.generation.layers import Span

SHORT_BLOCKS = 4
"""Sequences of up to this many blocks attend together. On a GPU, so do longer ones of a similar length."""


@dataclass(frozen=True)
class AttentionCall:
    """Either several tokens of one sequence, or one token each of several sequences."""

    rows: slice | Tensor
    sequences: int
    stored: slice | Tensor
    """A slice of the pool's tokens, or the indices of blocks, padded to the same number for each sequence."""
    mask: Tensor | None
    """The mask that is added to the scores, [B, 1, T, S]."""


@dataclass(frozen=True)
class AttentionPlan:
    """What is the same in all layers of a batch."""

    places: Tensor
    """Where in the pool each row's keys and values go."""
    calls: list[AttentionCall]


class PagedCache:
    """The key-value cache of the built-in decoder's layers in one stage, for all sequences together.

    For each batch, `OwnLayers` calls `plan` once, and then `attend` for each layer with that plan. A plan is valid only
    until the next `plan` or `copy`, since these may move a sequence's blocks. `free` returns blocks to the pool, which
    never shrinks.

    The pool doubles when it is full, but not beyond `limit` tokens unless a batch needs more. It refuses nothing: the
    caller sets `limit`, where 0 means none, and keeps its batches within it.
    """

    def __init__(self, layers: int, kv_heads: int, head_size: int, dtype: torch.dtype, device: str) -> None:
        self._pools = [torch.empty(0, 2 * kv_heads, head_size, dtype=dtype, device=device) for _ in range(layers)]
        self._dtype = dtype
        self._device = device
        self._tables: dict[int, list[int]] = {}
        self._unused: set[int] = set()
        self.blocks = self.limit = 0

    def free(self, slot: int) -> None:
        """Return the blocks of a sequence to the pool."""
        self._unused.update(self._tables.pop(slot, ()))

    def copy(self, source: int, slot: int, tokens: int) -> None:
        """Give a new sequence the first tokens of another one."""
        new = self._resize(slot, tokens)
        self._copy_blocks(self._tables[source][: len(new)], new)

    def _copy_blocks(self, old: Sequence[int], new: Sequence[int]) -> None:
        sources = self._indices(old)
        targets = self._indices(new)
        for blocks in self._by_block():
            blocks.index_copy_(0, targets, blocks.index_select(0, sources))

    def plan(self, spans: Sequence[Span]) -> AttentionPlan:
        """Make room for the tokens of a batch, and decide which of them attend together."""
        if new := [block for span in spans for block in self._resize(span.slot, len(span.ids))]:
            indices = self._indices(new)
            for blocks in self._by_block():  # a mask does not hide a NaN that was there before
                blocks.index_fill_(0, indices, 0)
        places: list[int] = []
        groups: defaultdict[tuple[bool, int], list[Span]] = defaultdict(list)
        for span in spans:
            table = self._tables[span.slot]
            # Sequences with one new token attend together if their lengths are within a power of two.
            is_joined = span.tokens == 1 and (self._device != "cpu" or len(table) <= SHORT_BLOCKS)
            places += (table[at // BLOCK] * BLOCK + at % BLOCK for at in range(span.first, len(span.ids)))
            groups[is_joined, ((len(table) - 1) // SHORT_BLOCKS).bit_length() if is_joined else span.slot].append(span)
        return AttentionPlan(self._indices(places), [self._call(group) for group in groups.values()])

    def attend(self, layer: int, plan: AttentionPlan, q_RNH: Tensor, keys_and_values: Tensor) -> Tensor:
        """Store the rows' keys and values, [R, 2K, H]; return the attention output, [R, N x H]."""
        pool = self._pools[layer].index_copy_(0, plan.places, keys_and_values)
        if len(plan.calls) == 1:
            return self._attend(pool, plan.calls[0], q_RNH)
        output = q_RNH.new_empty(q_RNH.shape).flatten(1)
        for call in plan.calls:
            output[call.rows] = self._attend(pool, call, q_RNH[call.rows])
        return output

    def _attend(self, pool: Tensor, call: AttentionCall, q_RNH: Tensor) -> Tensor:
        rows, _, size = q_RNH.shape
        heads = pool.shape[1] // 2
        if isinstance(call.stored, slice):
            stored = pool
            first = call.stored.start
            length = call.stored.stop - call.stored.start
        else:
            stored = pool.view(self.blocks, -1).index_select(0, call.stored)
            first = 0
            length = call.stored.shape[0] * BLOCK // call.sequences
        stride = 2 * heads * size
        layout = (call.sequences, heads, length, size), (length * stride, size, stride, 1)
        k_BKSH, v_BKSH = (stored.as_strided(*layout, first * stride + offset) for offset in (0, stride // 2))
        q_RKGH = q_RNH.view(rows, heads, -1, size)
        if rows == call.sequences:  # the query heads that share a key/value head take the place of tokens
            return scaled_dot_product_attention(q_RKGH, k_BKSH, v_BKSH, call.mask).reshape(rows, -1)
        # With a mask, CUDA's fused kernel needs equally many heads. Expanding gives them without a copy.
        k_KGSH, v_KGSH = (one.transpose(0, 1).expand(-1, q_RKGH.shape[2], -1, -1) for one in (k_BKSH, v_BKSH))
        output_KGTH = scaled_dot_product_attention(q_RKGH.permute(1, 2, 0, 3), k_KGSH, v_KGSH, call.mask)
        return output_KGTH.permute(2, 0, 1, 3).reshape(rows, -1)

    def _call(self, spans: Sequence[Span]) -> AttentionCall:
        tables = [self._tables[span.slot] for span in spans]
        longest = max(map(len, tables))
        begin = tables[0][0]
        rows = spans[0].rows if len(spans) == 1 else self._indices([span.rows.start for span in spans])
        stored: slice | Tensor
        if tables == [list(range(begin, begin + longest))]:
            length = len(spans[0].ids)
            stored = slice(begin * BLOCK, begin * BLOCK + length)
            if spans[0].tokens == 1:
                return AttentionCall(rows, 1, stored, None)
        else:
            padded = [block for table in tables for block in table + table[:1] * (longest - len(table))]
            length = longest * BLOCK
            stored = self._indices(padded)
        positions = self._indices([at for span in spans for at in range(span.first, len(span.ids))])
        is_hidden = torch.arange(length, device=self._device) > positions.view(len(spans), 1, -1, 1)
        mask = torch.zeros(is_hidden.shape, dtype=self._dtype, device=self._device).masked_fill_(is_hidden, -torch.inf)
        return AttentionCall(rows, len(spans), stored, mask)

    def _resize(self, slot: int, tokens: int) -> list[int]:
        """Give a sequence exactly the blocks for this many tokens; return those that are new."""
        table = self._tables.setdefault(slot, [])
        wanted = blocks_for(tokens)
        self._unused.update(table[wanted:])
        del table[wanted:]
        had = len(table)
        if had < wanted and (first := self._consecutive_room(table, wanted)) is not None:
            blocks = list(range(first, first + wanted))
            if blocks[:had] != table:
                self._copy_blocks(table, blocks[:had])
            self._unused = self._unused.union(table).difference(blocks)
            table[:] = blocks
            return table[had:]
        if (missing := wanted - had - len(self._unused)) > 0:
            self._grow(self.blocks + missing)
        while len(table) < wanted:
            table.append(self._unused.pop())
        return table[had:]

    def _consecutive_room(self, table: list[int], wanted: int) -> int | None:
        """Return where a sequence can have this many consecutive blocks, or None if the limit does not allow that."""
        end = self.blocks + wanted
        usable = self._unused.union(table, range(self.blocks, min(end, self.limit // BLOCK or end)))
        ordered = sorted(usable)
        # These blocks each begin a run of `wanted` consecutive ones.
        firsts = [one for one, last in zip(ordered, ordered[wanted - 1 :], strict=False) if last - one < wanted]
        if not firsts:
            return None
        first = table[0] if table and table[0] in firsts and table[0] + wanted <= self.blocks else firsts[0]
        if first + wanted > self.blocks:
            self._grow(first + wanted)
        return first

    def _grow(self, needed: int) -> None:
        blocks = max(needed, min(2 * self.blocks, self.limit // BLOCK or 2 * self.blocks))
        for layer, pool in enumerate(self._pools):  # one layer at a time, so that little exists twice
            self._pools[layer] = pool.new_empty(blocks * BLOCK, *pool.shape[1:])
            self._pools[layer][: len(pool)] = pool
        self._unused.update(range(self.blocks, blocks))
        self.blocks = blocks

    def _by_block(self) -> list[Tensor]:
        return [pool.view(self.blocks, -1) for pool in self._pools]

    def _indices(self, values: Sequence[int]) -> Tensor:
        return on_device(np.array(values, np.int64), self._device)
