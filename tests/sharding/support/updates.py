"""Updates of some parameters by seeded gradients. As a program, prints a hash of the results for each optimizer."""

from __future__ import annotations

import hashlib
import sys

import numpy as np
import torch
from torch import Tensor, nn

from sharding.compression.prediction import Prediction
from sharding.config import OptimizerConfig
from sharding.optimizers.builder import build_whole_optimizer

CONFIGS = {
    "adamw": OptimizerConfig(name="adamw", lr=1e-2),
    "sgd": OptimizerConfig(name="sgd", lr=1e-2),
    "momentum": OptimizerConfig(name="sgd", lr=1e-2, momentum=0.9),
}
MUON = OptimizerConfig(name="muon", lr=1e-2)
SHAPES = {"matrix": (67, 131), "vector": (61,), "large": (33, 3001)}


def _random(name: str, seed: int) -> Tensor:
    rng = np.random.default_rng([seed, len(name)])
    return torch.from_numpy((rng.normal(size=SHAPES[name]) * 10.0 ** rng.integers(-4, 1)).astype(np.float32))


def parameters() -> dict[str, nn.Parameter]:
    """Return parameters with their first values."""
    return {name: nn.Parameter(_random(name, 0)) for name in SHAPES}


def gradients(step: int) -> dict[str, Tensor]:
    """Return the gradients of a step."""
    return {name: _random(name, step + 1) for name in SHAPES}


def digest(config: OptimizerConfig, *, flat: bool = False) -> str:
    """Return a hash of parameters and state after some steps; `flat`: the optimizer gets vectors, not matrices."""
    updated = parameters()
    optimizer = build_whole_optimizer({f"layers.{name}": one for name, one in updated.items()}, config)
    if flat:
        for parameter in updated.values():
            parameter.data = parameter.data.view(-1)
    for step in range(8):
        for name, gradient in gradients(step).items():
            updated[name].grad = gradient.view(updated[name].shape)
        optimizer.step()
    hashed = hashlib.sha256()
    for parameter in updated.values():
        kinds = [value for name, value in sorted(optimizer.state[parameter].items()) if name != "step"]
        for values in (parameter.detach(), *kinds):
            hashed.update(values.numpy().tobytes())
    return hashed.hexdigest()


def codec_digest() -> str:
    """Return a hash of what `transform` has learned after some steps."""
    prediction, rng = Prediction(64, 192, 0.5), np.random.default_rng(0)
    for _ in range(8):
        sums = rng.normal(size=prediction.sums_shape).astype(np.float32)
        prediction.learn(torch.from_numpy(sums))
    return hashlib.sha256(prediction.state.numpy().tobytes()).hexdigest()


def digests() -> str:
    """Return a line for `transform`, and one for each optimizer."""
    updated = "".join(f"{name} {digest(config)}\n" for name, config in (*CONFIGS.items(), ("muon", MUON)))
    return f"transform {codec_digest()}\n{updated}"


if __name__ == "__main__":
    sys.stdout.write(digests())
