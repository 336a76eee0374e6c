"""Trained changes of a few rows of a frozen embedding or head; see `model.trained_tokens`.

The changes are one parameter, which begins as zeros. All tensor parallel ranks hold it whole, and each computes the
gradient of its own tokens' rows.

Legend: K trained tokens, D hidden size, V this rank's token ids.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


class TokenRows:
    """Applies the changes of those trained `tokens` that are among this rank's ids, `held`."""

    def __init__(self, tokens: Sequence[int], held: range) -> None:
        self._own = [(number, token - held.start) for number, token in enumerate(tokens) if token in held]
        self._indices: dict[torch.device, Tensor] = {}

    def _on(self, device: torch.device) -> Tensor:
        """Return the numbers of this rank's rows in the parameter, and their places in its slice of the weight."""
        if device not in self._indices:
            self._indices[device] = torch.tensor(self._own, dtype=torch.int64, device=device).view(-1, 2).T.contiguous()
        return self._indices[device]

    def vectors(self, rows: Tensor, changes_KD: Tensor) -> Tensor:
        """Return what is added to these rows of the embedding's slice."""
        numbers, places = self._on(changes_KD.device)
        return rows.to(places.device)[..., None].eq(places).to(changes_KD.dtype) @ changes_KD[numbers]

    def add_logits(self, logits: Tensor, x: Tensor, changes_KD: Tensor) -> Tensor:
        """Return the logits [..., V] of the inputs [..., D] with the changes. Without gradients, in place."""
        numbers, places = self._on(x.device)
        add = logits.index_add if torch.is_grad_enabled() else logits.index_add_
        return add(-1, places, (x @ changes_KD[numbers].T).to(logits.dtype))

    def of_tokens(self, gradient_nV: Tensor, count: int) -> Tensor:
        """Return the columns [n, K] of the trained tokens, with zeros for those of other ranks."""
        numbers, places = self._on(gradient_nV.device)
        return gradient_nV.new_zeros(len(gradient_nV), count).index_copy_(1, numbers, gradient_nV[:, places])
