"""Puts a run's prices into the scaling law."""

from __future__ import annotations

from dataclasses import dataclass, replace

from orchestrator.config.run_config import RunConfig
from orchestrator.config.sized_model import sized_model
from orchestrator.planning.worth import scaling_law
from orchestrator.planning.worth.prices import MEASURED, Prices
from sharding.plan.presets import block_parameters, parameter_count


@dataclass(frozen=True)
class PricedConfig(RunConfig):
    """A config with what else its plan was told. Every variant that the search derives from it keeps that."""

    prices: Prices = MEASURED
    tokens: float = 0.0
    """The tokens of the run; 0 for those of its steps."""


def priced(config: RunConfig) -> PricedConfig:
    """Return the config with our own prices, unless it has some."""
    if isinstance(config, PricedConfig):
        return config
    return PricedConfig(**{name: getattr(config, name) for name in config.__dataclass_fields__})


def with_tokens(config: RunConfig, tokens: float) -> RunConfig:
    """Return a config that is priced for a run of this length. With 0, it stays as it is."""
    return replace(priced(config), tokens=tokens) if tokens else config


def step_tokens(config: RunConfig) -> int:
    """Return the number of tokens of a step."""
    return config.train.num_microbatches * config.train.microbatch_size * config.train.seq_len


def _tokens(config: RunConfig) -> float:
    return priced(config).tokens or max(1, config.train.steps) * step_tokens(config)


def reached_loss(config: RunConfig, stages: int, replicas: int, prices: Prices | None = None) -> float:
    """Return the law's loss for a new model at the end of its run, by default with the config's own prices."""
    prices = prices or priced(config).prices
    model = sized_model(config)
    parameters = prices.worth(config, stages) * parameter_count(model)
    factor = prices.local_steps_factor(config, replicas)
    loss = scaling_law.loss(parameters, _tokens(config) / factor, step_tokens(config))
    if prices.lasting_power:  # the same gap, read as a lack of parameters and not of tokens
        fewer = parameters / factor**prices.lasting_power
        loss = max(loss, scaling_law.loss(fewer, _tokens(config), step_tokens(config)))
    if prices.counts_shape and not model.generic:
        blocks = model.num_layers * block_parameters(model)
        loss += scaling_law.narrowness_loss(model.hidden_size, model.num_layers, blocks)
    return loss


def token_factor(config: RunConfig, stages: int, replicas: int) -> float:
    """Return a run's tokens, over those with which the same model would reach its loss without saving any bytes.

    Training this many times as long does not give the plain model's loss: the factor grows with the tokens. It is 1 for
    a pretrained model, of which too little is measured.
    """
    if config.model.is_pretrained:
        return 1.0
    prices = priced(config).prices
    if prices.worth(config, stages) == 1:
        return prices.local_steps_factor(config, replicas)
    loss = reached_loss(config, stages, replicas)
    return _tokens(config) / scaling_law.tokens_for(loss, parameter_count(sized_model(config)), step_tokens(config))
