"""Takes a run's prices from the results of `tessera trial`."""

from __future__ import annotations

from dataclasses import replace

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.migrations.subspace import has_subspace
from orchestrator.planning.trial.arms import Role, custom_methods, described_settings, tried_config, tried_methods
from orchestrator.planning.trial.migrations.rounds import with_stored_rounds
from orchestrator.planning.trial.results import Results, read_results
from orchestrator.planning.trial.scale import trained_interval
from orchestrator.planning.worth.prices import MEASURED, Prices, Thinning, local_steps_of, thinning_of, two_bit_factor
from orchestrator.planning.worth.reached_loss import priced

KINDS = {"": "exact boundaries", "rounding": "all channels", "narrowing": "fewer channels"}


def with_trial(config: RunConfig, place: str) -> RunConfig:
    """Return the config with the prices of the trial in a folder or file, if one is named. Raises ConfigError."""
    if not place:
        return config
    if config.model.is_pretrained:
        raise ConfigError("--trial is for a new model. Leave it out for a fine-tuning.")
    results = _nearest_candidate(read_results(place), config, place)
    if any(trained.loss is None for trained in results.judged) or not results.has_prices:
        reason = results.doubt or "A training with its settings has diverged."
        raise ConfigError(f"--trial {place} has no figure to plan with. {reason}")
    return replace(priced(config), prices=prices_of(results))


def _nearest_candidate(results: Results, config: RunConfig, place: str) -> Results:
    """Return the candidate with the config's methods and kind of boundary that shares most of its settings."""
    candidates = [results.of_candidate(row) for row in results.compared[1:]] or [results]
    candidates = [candidate for candidate in candidates if not has_subspace(candidate.settings)]
    if not candidates:
        raise ConfigError(f"--trial {place} has only tried model.subspace, which is gone. Run this config's own trial.")
    methods = custom_methods(config)
    fitting = [candidate for candidate in candidates if tried_methods(candidate.settings) == methods]
    if not fitting:
        wanted = f"{' and '.join(methods)} with this source and these options" if methods else "only built-in methods"
        raise ConfigError(f"--trial {place} has no candidate that uses {wanted}. Run this config's own trial.")
    if not config.codec.custom_name:
        planned = _kind(thinning_of(config, max(2, config.layout.stages)))
        kinds = [_kind(thinning_of(tried_config(one.settings), results.scale.stages)) for one in fitting]
        if planned not in kinds:
            raise ConfigError(
                f"--trial {place} has tried {KINDS[kinds[0]]}, but this config has {KINDS[planned]}. Run its own trial."
            )
        fitting = [candidate for candidate, kind in zip(fitting, kinds, strict=True) if kind == planned]
    own = described_settings(config).items()
    given = {row.whole: row.run_settings for row in results.compared}
    return max(fitting, key=lambda candidate: len(own & given.get(candidate.judged[-1], {}).items()))


def prices_of(results: Results) -> Prices:
    """Return the prices with which the law gives a trial's own results. What it has not tried keeps our prices."""
    config = tried_config(results.settings)
    prices = replace(MEASURED, is_from_trial=True)
    return _with_rounds(_with_boundaries(prices, results, config), results, config)


def _with_boundaries(prices: Prices, results: Results, config: RunConfig) -> Prices:
    worth = results.worth(results.of(Role.BOUNDARIES))
    if worth is None:
        return prices
    cost = max(0.0, 1 / worth.share - 1)
    if codecs := tuple(method for method in tried_methods(results.settings) if method.startswith("codec.")):
        return replace(prices, custom_boundary=cost / (results.scale.stages - 1), tried=codecs)
    used = thinning_of(config, results.scale.stages)
    if kind := _kind(used):
        others = used._replace(**{kind: 0.0}).cost(MEASURED.thinning)
        price = max(0.0, cost - others) / getattr(used, kind)
        return replace(prices, thinning=MEASURED.thinning._replace(**{kind: price}))
    return prices


def _with_rounds(prices: Prices, results: Results, config: RunConfig) -> Prices:
    factor = results.rounds_factor
    replicas = results.scale.replicas
    if factor is None or replicas == 1:
        return prices
    factor = max(1.0, factor / two_bit_factor(config, replicas))
    if results.compared:
        price = (factor - 1) / local_steps_of(config, replicas)
        optimizers = (method for method in tried_methods(results.settings) if not method.startswith("codec."))
        tried = (*prices.tried, *optimizers)
        return replace(prices, local_steps=price, flowing_steps=None, flowing_factor=1.0, tried=tried)
    return with_stored_rounds(prices, config, factor, replicas, trained_interval(config.averaging, results.scale.steps))


def _kind(used: Thinning) -> str:
    """Return the name of the strongest thinning that is used."""
    return next((name for name in reversed(used._fields) if getattr(used, name)), "")
