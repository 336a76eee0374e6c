"""Measures the largest attention logit, whose growth warns of an unstable run (Wortsman et al., arXiv 2309.14322).

Fused attention never shows its logits, so a few passes compute them a second time.

Legend: B batch, T tokens, n the queries of a chunk, S the keys that they see, N query heads, K key/value heads,
G query heads of each key/value head, H head size.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

CHUNK_LOGITS = 1 << 22
"""About this many logits exist at a time, so that the memory does not grow with the square of the tokens."""


@torch.no_grad()
def largest_logit(q_BNTH: Tensor, k_BKTH: Tensor) -> Tensor:
    """Return the largest input of causal attention's softmax, q . k / sqrt(H), as an fp32 scalar."""
    batch, heads, tokens, head_size = q_BNTH.shape
    q_BKGTH = torch.unflatten(q_BNTH, 1, (k_BKTH.shape[1], -1))
    size = max(1, CHUNK_LOGITS // (batch * heads * tokens))
    largest = []
    for first in range(0, tokens, size):
        q_BKGnH = q_BKGTH[:, :, :, first : first + size]
        keys_BKHS = k_BKTH[:, :, : first + size].transpose(2, 3)
        logits_nS = (q_BKGnH.flatten(2, 3) @ keys_BKHS).view(*q_BKGnH.shape[:4], -1).amax((0, 1, 2))
        is_later_nS = torch.ones_like(logits_nS, dtype=torch.bool).triu_(first + 1)
        largest.append(logits_nS.masked_fill_(is_later_nS, -math.inf).amax())
    return torch.stack(largest).amax().float() / math.sqrt(head_size)


class AttentionProbe:
    """Keeps the largest logit of the layers and heads that one device computes. It changes no result.

    Args:
        every: `train.attention_logit_every`. The first training pass in each span of this many steps is measured.
        compiled: whether torch compiles the blocks.
    """

    def __init__(self, every: int = 0, *, compiled: bool = False) -> None:
        self._every = every
        self._measured_span = -1
        self._found: list[Tensor] = []
        self.add: Callable[[Tensor, Tensor, Sequence[int]], None] = self._add
        """Takes a layer's queries and keys, and the lengths of their texts if they are several."""
        if compiled:  # the compiler would unroll the loop over the chunks
            self.add = torch.compiler.disable(self._add)  # type: ignore[no-untyped-call]

    def for_pass(self, step: int) -> AttentionProbe | None:
        """Call it before each training pass. Returns the probe if that pass is to be measured."""
        if not self._every or step // self._every == self._measured_span:
            return None
        self._measured_span = step // self._every
        return self

    def _add(self, q_BNTH: Tensor, k_BKTH: Tensor, lengths: Sequence[int]) -> None:
        texts = list(lengths) or [q_BNTH.shape[2]]
        self._found += map(
            largest_logit, torch.split(q_BNTH.detach(), texts, 2), torch.split(k_BKTH.detach(), texts, 2), strict=False
        )

    def take(self) -> float:
        """Return the largest logit since the last call. It is 0 without one that is positive and finite."""
        if not self._found:
            return 0.0
        largest = float(torch.stack(self._found).amax())
        self._found = []
        return largest if 0 < largest < math.inf else 0.0
