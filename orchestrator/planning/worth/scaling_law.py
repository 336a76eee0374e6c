"""The loss of a plain model with exact averages, from its parameters, its tokens and its batch."""

from __future__ import annotations

import math

# Chinchilla's law as refitted by Besiroglu et al. (arXiv 2404.10102): E + A / parameters**ALPHA + B / tokens**BETA.
E = 1.8172
A = 482.01
B = 2085.43
ALPHA = 0.3478
BETA = 0.3658

# A batch of CRITICAL * tokens**CRITICAL_POWER doubles the tokens that a loss takes (Power Lines, arXiv 2505.13738).
CRITICAL = 96.5
CRITICAL_POWER = 0.462

USUAL_ASPECT = 110
"""The width of Llama 3.2's model of 3B, over its layers."""


def loss(parameters: float, tokens: float, batch: float = 0.0) -> float:
    """Return the loss after these tokens, in steps of `batch` tokens. With 0, the batch costs nothing."""
    useful = tokens
    for _ in range(40):  # each iteration at least halves the error
        useful = tokens / _batch_factor(useful, batch)
    return E + A / math.pow(parameters, ALPHA) + B / math.pow(useful, BETA)


def tokens_for(target: float, parameters: float, batch: float = 0.0) -> float:
    """Return the tokens with which a model reaches a loss; infinity if it is too small for that."""
    room = target - E - A / math.pow(parameters, ALPHA)
    if room <= 0:
        return math.inf
    useful = math.pow(B / room, 1 / BETA)
    return useful * _batch_factor(useful, batch)


def cheapest_size(target: float, largest: float, batch: float = 0.0) -> float:
    """Return the parameters, `largest` at most, that reach a loss soonest if the speed is inverse to the size."""
    sizes = [largest * percent / 100 for percent in range(100, 0, -1)]
    return min(sizes, key=lambda size: size * tokens_for(target, size, batch))


def least_work(target: float, largest: float, batch: float = 0.0) -> float:
    """Return the parameters times the tokens of that model."""
    size = cheapest_size(target, largest, batch)
    return size * tokens_for(target, size, batch)


def narrowness_loss(width: int, layers: int, block_parameters: float) -> float:
    """Return how much more loss Gemstones' law gives a narrow model than one of the same size and the usual shape.

    Its authors' own models of 2B did best when they were deep, so only the low end of a plan's range counts this.
    """
    usual_width = math.pow(USUAL_ASPECT * block_parameters / 12, 1 / 3)
    return max(0.0, _shape_terms(width, layers) - _shape_terms(usual_width, usual_width / USUAL_ASPECT))


def _shape_terms(width: float, layers: float) -> float:
    """From https://github.com/mcleish7/gemstone-scaling-laws."""
    return 2.95 / math.pow(width, 0.2196) + 0.804 / math.pow(layers, 0.4759)


def _batch_factor(useful_tokens: float, batch: float) -> float:
    return 1 + batch / (CRITICAL * math.pow(useful_tokens, CRITICAL_POWER))
