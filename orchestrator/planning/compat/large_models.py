"""The law of 0.8.0, for programs of that release. Plans use `orchestrator.planning.worth`."""

from __future__ import annotations

import math

from orchestrator.planning.compat import loss_table

# Chinchilla's law (Hoffmann et al., arXiv 2203.15556): loss = E + A / parameters**ALPHA + B / tokens**BETA.
E = 1.69
A = 406.4
B = 410.7
ALPHA = 0.34
BETA = 0.28

MULOCO_FACTOR = 1.45
"""How many times the compute MuLoCo needs for the loss of exact averages, from 150M to 3.1B parameters. It is fitted to
the tables at https://bentherien.github.io/muloco-1/, which are for the next two values."""
MULOCO_REPLICAS = 16
MULOCO_INTERVAL = 30


def _loss(parameters: float, tokens: float) -> float:
    return E + A / math.pow(parameters, ALPHA) + B / math.pow(tokens, BETA)


def half_tokens_excess(parameters: float, tokens: float) -> float:
    """Return the loss with half the tokens, above that with all."""
    return _loss(parameters, tokens / 2) / _loss(parameters, tokens) - 1


def tokens_of_larger(parameters: float, tokens: float, larger: float) -> float:
    """Return the tokens with which a model of `larger` parameters reaches the same loss."""
    left = _loss(parameters, tokens) - E - A / math.pow(larger, ALPHA)
    return math.pow(B / left, 1 / BETA)


def published_averaging_factor(measured: float) -> float:
    """Return a measured `averaging_factor` for a large model. It keeps the table's shape, and agrees with MuLoCo."""
    excess = loss_table.flowing_excess(MULOCO_REPLICAS, MULOCO_INTERVAL)
    own = loss_table.tokens_for(excess, loss_table.HALF_TOKENS_EXCESS)
    return math.pow(measured, math.log(MULOCO_FACTOR, own))
