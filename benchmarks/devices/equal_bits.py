"""Whether the same update gives the same bits with all instruction sets that torch has kernels for."""

from __future__ import annotations

from pathlib import Path

import numpy as np

INSTRUCTIONS = ("default", "avx2", "avx512")
"""Values of ATEN_CPU_CAPABILITY. torch takes the best one that the processor has."""
SHAPES = ((1021, 997), (4099,))
UPDATES = 8


def write_updates(place: str) -> str:
    """Update parameters by random gradients, with AdamW and with SGD; return the file with the results."""
    import torch

    from sharding.config import OptimizerConfig
    from sharding.optimizers.builder import build_optimizer

    results = []
    for name in ("adamw", "sgd"):
        rng = np.random.default_rng(5)
        parameters = [torch.nn.Parameter(torch.from_numpy(_random(rng, shape))) for shape in SHAPES]
        optimizer = build_optimizer(((str(n), one) for n, one in enumerate(parameters)), OptimizerConfig(name=name))
        for _ in range(UPDATES):
            for one in parameters:
                one.grad = torch.from_numpy(_random(rng, one.shape))
            optimizer.step()
        results += [one.detach().numpy().ravel() for one in parameters]
    file = Path(place).with_suffix(".npy")
    np.save(file, np.concatenate(results))
    return str(file)


def _random(rng: np.random.Generator, shape: tuple[int, ...]) -> np.ndarray[tuple[int, ...], np.dtype[np.float32]]:
    return (rng.normal(size=shape) * 10.0 ** rng.integers(-4, 1)).astype(np.float32)


def unequal_share(files: list[str]) -> float:
    """Return the share of elements that are not the same in all files."""
    first, *others = (np.load(file).view(np.int32) for file in files)
    differs = np.zeros(len(first), bool)
    for other in others:
        differs |= first != other
    return float(differs.mean())
