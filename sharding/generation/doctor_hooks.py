"""Generation as a trial of `tessera doctor`, which compares a GPU's tokens with those of the CPU."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Array, Batch, NewSequence
from sharding.generation.engine import ServingEngine
from sharding.sampling.rule import SamplingRule


def next_tokens(stages: Sequence[EngineSpec], texts: Array, prompt: int) -> Array:
    """Return the token that these stages choose after each beginning of each text, from `prompt` tokens on.

    Every other text is continued greedily, and the rest by sampling.
    """
    engines = [ServingEngine(spec, {}) for spec in stages]
    rules = [SamplingRule(temperature=slot % 2, top_p=0.9, seed=slot) for slot in range(len(texts))]
    opened = tuple(NewSequence(slot, prompt, texts.shape[1], rule) for slot, rule in enumerate(rules))
    chosen = []
    for ids in np.split(texts, range(prompt, texts.shape[1]), axis=1):
        pieces = tuple((slot, ids.shape[1]) for slot in range(len(texts)))
        x: Any = None
        for engine in engines:
            x = engine.generate(Batch(0, (), opened, pieces, ids.flatten(), x))
        chosen.append(x)
        opened = ()
    return np.stack(chosen)
