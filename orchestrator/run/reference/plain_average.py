"""`optimizer.ema` in plain torch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor


class PlainAverage:
    """The exponential moving average of some named weights. Its first update copies them, as `AveragedModel` does."""

    def __init__(self, weights: Mapping[str, Tensor], decay: float) -> None:
        self.by_name = {name: values.detach().clone() for name, values in weights.items()}
        self._decay = decay
        self._is_new = True

    @torch.no_grad()
    def update(self, weights: Mapping[str, Tensor], steps: int = 1) -> None:
        """Move the average towards `weights`, with the decay of `steps` steps: one, or those of a round."""
        for name, average in self.by_name.items():
            average.lerp_(weights[name], 1.0 if self._is_new else 1 - self._decay**steps)
        self._is_new = False

    @contextmanager
    def in_place_of(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        """Overwrite `weights` with the average inside the block, and restore them afterwards."""
        trained = {name: values.detach().clone() for name, values in weights.items()}
        _copy(weights, self.by_name)
        try:
            yield
        finally:
            _copy(weights, trained)


@torch.no_grad()
def _copy(targets: Mapping[str, Tensor], sources: Mapping[str, Tensor]) -> None:
    for name, target in targets.items():
        target.copy_(sources[name])
