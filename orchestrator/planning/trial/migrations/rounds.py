"""The price of local steps in a trial of version 0.9 or earlier, which has compared no candidates."""

from __future__ import annotations

from dataclasses import replace

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.worth.prices import MEASURED, Prices, local_steps_of


def with_stored_rounds(prices: Prices, config: RunConfig, factor: float, replicas: int, interval: int) -> Prices:
    """Return the prices if the rounds of such a trial have needed `factor` times the tokens.

    Its config has the run's interval, also if its rounds never grew that long. `interval` is the one that they had.
    """
    amount = local_steps_of(replace(config, averaging=replace(config.averaging, interval=interval)), replicas)
    prices = replace(prices, flowing_steps=None, flowing_factor=1.0)
    expected = 1 + MEASURED.local_steps * amount
    if config.averaging.flowing and factor >= expected:  # it usually had two replicas, which say little about more
        return replace(prices, flowing_factor=factor / expected)
    return replace(prices, local_steps=(factor - 1) / amount) if amount else prices
