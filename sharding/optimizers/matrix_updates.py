"""Muon for the hidden matrices of a stage: momentum and orthogonalisation, which need whole matrices.

The *hidden* matrices are those of the decoder blocks. The caller passes each gradient to `take`, and then gets the
updates from `compute` or `own_updates`.

The local ranks divide the matrices, so that all of them compute at the same time. Each keeps the momentum of its own.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.optimizers.exact_products import orthogonalized
from sharding.parallel.local_ranks import LocalRanks

ADAMW_SIZE = 0.2
"""Root mean square of the elements of an update for learning rate 1. With AdamW it is 0.2 to 0.4, so both optimizers
can have the same learning rate (Liu et al., arXiv 2502.16982)."""


class MatrixUpdates:
    """Makes the update of each matrix from its gradient. All local ranks must make the same calls.

    Args:
        shapes: the shapes of the hidden matrices, by name.
        momentum: decay rate of the momentum.
        ranks: the local ranks.
        device: where this rank computes.
    """

    def __init__(
        self, shapes: Mapping[str, Sequence[int]], momentum: float, ranks: LocalRanks | None = None, device: str = "cpu"
    ) -> None:
        self._shapes = dict(shapes)
        self._decay = momentum
        self._device = device
        self._ranks = ranks or LocalRanks()
        self._rank_of = share_matrices(shapes, self._ranks.world_size)
        self._gradients: dict[str, Tensor] = {}
        self._momenta: dict[str, Tensor] = {}
        self.orthogonalized: Callable[[Tensor], Tensor] = orthogonalized
        """The function that orthogonalises an update. The default has the same bits on all devices."""

    def __contains__(self, name: str) -> bool:
        return name in self._shapes

    @property
    def owners(self) -> Mapping[str, int]:
        """The rank that computes the update of each matrix."""
        return self._rank_of

    def take(self, name: str, gradient: Tensor) -> None:
        """Take the whole gradient of a matrix, which the rank that computes its update keeps until then."""
        if self._is_own(name):
            self._gradients[name] = gradient

    def compute(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the whole update of each matrix, to be multiplied by the learning rate and subtracted.

        Every gradient must have been taken. A collective call.
        """
        if self._ranks.world_size > 1:  # all ranks compute before the first of them waits for another
            self._gradients = {name: self._update(name, gradient) for name, gradient in self._gradients.items()}
        for name in self._shapes:
            own = self._gradients.pop(name, None)
            if self._ranks.world_size > 1:
                yield name, self._from_its_rank(name, own)
            elif own is not None:
                yield name, self._update(name, own)

    def own_updates(self) -> dict[str, Tensor]:
        """Return the updates of this rank's matrices instead, without sending them."""
        return {name: self._update(name, self._gradients.pop(name)).contiguous() for name in list(self._gradients)}

    def _update(self, name: str, gradient: Tensor) -> Tensor:
        """Add the gradient to the momentum, and return the update. Each operation rounds once, see `reproducible`."""
        decay = self._decay
        momentum = self.own_momentum(name)
        momentum *= decay
        momentum += gradient * (1.0 - decay)
        ahead = gradient * (1.0 - decay) + momentum * decay  # Nesterov's
        size = ADAMW_SIZE * math.sqrt(max(self._shapes[name]))
        return (self.orthogonalized(ahead) * size).float()

    def momentum(self, name: str) -> Tensor:
        """Return the momentum of a matrix, on the CPU. A collective call. Do not write to the result."""
        own = self.own_momentum(name) if self._is_own(name) else None
        return (own if own is not None and self._ranks.world_size == 1 else self._from_its_rank(name, own)).cpu()

    def set_momentum(self, name: str, values: Tensor) -> None:
        """Replace the momentum of a matrix."""
        if self._is_own(name):
            self.own_momentum(name).copy_(values)

    def forget(self) -> None:
        """Set all momenta to zero."""
        for momentum in self._momenta.values():
            momentum.zero_()

    def own_momentum(self, name: str) -> Tensor:
        """Return the momentum of one of this rank's matrices. It is allocated late, as a shard may never step."""
        if name not in self._momenta:
            self._momenta[name] = self._empty(name).zero_()
        return self._momenta[name]

    def _is_own(self, name: str) -> bool:
        return self._rank_of[name] == self._ranks.rank

    def _empty(self, name: str) -> Tensor:
        return torch.empty(tuple(self._shapes[name]), dtype=torch.float32, device=self._device)

    def _from_its_rank(self, name: str, own: Tensor | None) -> Tensor:
        """Broadcast a matrix's values from its owner, which passes them as `own`."""
        values = self._empty(name) if own is None else own.contiguous()
        dist.broadcast(values, self._rank_of[name])
        return values


def share_matrices(shapes: Mapping[str, Sequence[int]], ranks: int) -> dict[str, int]:
    """Return the rank that computes each matrix: the largest come first, each to the rank with the least work."""
    work = [0] * ranks
    rank_of = dict[str, int]()
    for name in sorted(shapes, key=lambda name: (-_operations(shapes[name]), name)):
        rank_of[name] = rank = work.index(min(work))
        work[rank] += _operations(shapes[name])
    return rank_of


def _operations(shape: Sequence[int]) -> int:
    """Return the multiplications of one iteration: two products with the matrix, one of its smaller square."""
    small, large = sorted(shape)
    return small * small * (2 * large + small)
