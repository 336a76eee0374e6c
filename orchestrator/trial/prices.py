"""Takes a run's prices from the results of `tessera trial`."""

from __future__ import annotations

from dataclasses import replace

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.worth.prices import MEASURED, Prices, Thinning, local_steps_of, thinning_of, two_bit_factor
from orchestrator.planning.worth.reached_loss import priced
from orchestrator.trial.arms import Role, tried_config
from orchestrator.trial.results import Results
from orchestrator.trial.results_file import read_results

KINDS = {"": "exact boundaries", "rounding": "all channels", "narrowing": "fewer channels", "subspace": "a subspace"}


def with_trial(config: RunConfig, place: str) -> RunConfig:
    """Return the config with the prices of the trial in a folder or file, if one is named. Raises ConfigError."""
    if not place:
        return config
    if config.model.is_pretrained:
        raise ConfigError("--trial is for a new model. Leave it out for a fine-tuning.")
    results = read_results(place)
    if results.doubt or any(trained.loss is None for trained in results.judged):
        reason = results.doubt or "A training with its settings has diverged."
        raise ConfigError(f"--trial {place} has no figure to plan with. {reason}")
    tried = _kind(thinning_of(tried_config(results.settings), results.scale.stages))
    planned = _kind(thinning_of(config, max(2, config.layout.stages)))
    if tried != planned:
        raise ConfigError(
            f"--trial {place} has tried {KINDS[tried]}, but this config has {KINDS[planned]}. Run its own trial."
        )
    return replace(priced(config), prices=prices_of(results))


def prices_of(results: Results) -> Prices:
    """Return the prices with which the law gives a trial's own results. What it has not tried keeps our prices."""
    config = tried_config(results.settings)
    worth = results.worth(results.of(Role.BOUNDARIES))
    assert worth is not None
    prices = replace(MEASURED, is_from_trial=True)
    used = thinning_of(config, results.scale.stages)
    if kind := _kind(used):
        others = used._replace(**{kind: 0.0}).cost(MEASURED.thinning)
        price = max(0.0, 1 / worth.share - 1 - others) / getattr(used, kind)
        prices = replace(prices, thinning=MEASURED.thinning._replace(**{kind: price}))
    factor = results.rounds_factor
    amount = local_steps_of(config, results.scale.replicas)
    if factor is None:
        return prices
    factor = max(1.0, factor / two_bit_factor(config, results.scale.replicas))
    expected = 1 + MEASURED.local_steps * amount
    if config.averaging.flowing and factor >= expected:
        return replace(prices, flowing_factor=factor / expected)
    return replace(prices, local_steps=(factor - 1) / amount, flowing_factor=1.0) if amount else prices


def _kind(used: Thinning) -> str:
    """Return the name of the strongest thinning that is used."""
    return next((name for name in reversed(used._fields) if getattr(used, name)), "")
