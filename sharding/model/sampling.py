"""How a model in this process chooses its tokens. `sharding.sampling.token_choice` does that, as for a served one.

Legend: V vocabulary.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from sharding.sampling_options import LocalOptions


@dataclass(frozen=True)
class Sampling(LocalOptions):
    """How tokens are chosen, with the options of the API. Raises ValueError for a value out of range."""

    def generator(self) -> torch.Generator:
        """Deprecated: return the random numbers for `choose`."""
        generator = torch.Generator()
        return generator.manual_seed(generator.seed() if self.seed is None else self.seed % 2**64)

    def choose(self, logits_V: Tensor, generator: torch.Generator) -> int:
        """Deprecated, and not used by Tessera: return a token id. Raises ValueError if the logits are not finite."""
        if not logits_V.isfinite().all():
            raise ValueError("The model computes values that are not finite: its training had diverged.")
        if not self.temperature:
            return int(logits_V.argmax())
        sorted_V, ids_V = logits_V.cpu().double().sort(descending=True, stable=True)
        shares_V = ((sorted_V - sorted_V[0]) / self.temperature).softmax(0)
        kept_V = shares_V.masked_fill(shares_V.cumsum(0) - shares_V >= self.top_p, 0)
        return int(ids_V[torch.multinomial(kept_V, 1, generator=generator)])


GREEDY = Sampling(temperature=0.0)
