"""Computes the random projections of a spot check on the device; `actors.shards.recompute` does so on the host.

In a spot check, a replica recomputes a result that another one has *claimed*. Both tensors are reduced to a few numbers
by a count sketch: each element is added, with a random sign, to one of P random buckets.

Legend: B batch, T tokens, D channels, P projections.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from actors.steps.shared.arrays import PROJECTIONS, Chunk

AT_ONCE = 1 << 21
"""The elements that are projected at once."""


def project_on_device(claimed_BTD: Tensor, own_BTD: Tensor, seed: list[int], first: int, *, by_token: bool) -> Chunk:
    """Return the projections of both tensors, as `project` does, but with other random buckets.

    The buckets are the same on all kinds of device. They depend on `seed` and on each row's number, which starts at
    `first`. With `by_token`, each token is divided by the norm of its own value, or by the row's median norm if larger.
    """
    sums_2P = torch.zeros((2, 2 * PROJECTIONS), device=own_BTD.device)
    for number, (claimed_TD, own_TD) in enumerate(zip(claimed_BTD, own_BTD, strict=True)):
        sizes_T1 = torch.ones((len(own_TD), 1), device=own_TD.device)
        if by_token:
            sizes_T1 = torch.linalg.vector_norm(own_TD, dim=-1, keepdim=True, dtype=torch.float32)
            sizes_T1 = sizes_T1.maximum(sizes_T1.median()).clamp(min=1e-20)
        factors = (np.random.default_rng([*seed, first + number]).integers(1 << 62, size=2) | 1).tolist()
        width = own_TD.shape[1]
        step = max(1, AT_ONCE // width)
        for start in range(0, len(own_TD), step):
            tokens = slice(start, start + step)
            # Hash each element's position with two odd factors: multiply, xor-shift, multiply, keep the high bits.
            mixed = (torch.arange(own_TD[tokens].numel(), device=own_TD.device) + start * width + 1) * factors[0]
            places = (((mixed ^ (mixed >> 31)) * factors[1]) >> 40) % (2 * PROJECTIONS)
            for total, values_TD in zip(sums_2P, (claimed_TD, own_TD), strict=True):
                total.index_add_(0, places, (values_TD[tokens] / sizes_T1[tokens]).reshape(-1))
    # The second half of the buckets stands for the negative sign.
    projections_2P: Chunk = (sums_2P[:, :PROJECTIONS] - sums_2P[:, PROJECTIONS:]).cpu().double().numpy()
    if not np.isfinite(projections_2P[0]).all():  # the claim's receiver has refused it, so report no difference
        projections_2P[1] = projections_2P[0]
    return projections_2P
