"""Makes the steps of a custom optimizer repeatable that draws from a global generator, as stochastic rounding does."""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor


def seed_from(weights: Tensor, gradient: Tensor) -> int:
    """Return a seed that differs between steps and between replicas, and that a resumed run finds again."""
    return zlib.crc32(repr((float(weights.sum()), float(gradient.sum()))).encode())


@contextmanager
def seeded_globally(seed: int) -> Iterator[None]:
    """Let the generators of torch, NumPy and Python begin with this seed meanwhile."""
    of_python = random.getstate()
    of_numpy = np.random.get_state()
    generators = [torch.default_generator, *torch.cuda.default_generators]  # those of GPUs exist once one is used
    of_torch = [generator.get_state() for generator in generators]
    random.seed(seed)
    np.random.seed(seed)
    for generator in generators:
        generator.manual_seed(seed)
    try:
        yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        for generator, state in zip(generators, of_torch, strict=True):
            generator.set_state(state)
