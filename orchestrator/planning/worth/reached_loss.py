"""Puts a run's prices into the scaling law."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache, partial

from orchestrator.config.run_config import RunConfig
from orchestrator.config.sized_model import sized_model
from orchestrator.planning.worth import scaling_law
from orchestrator.planning.worth.prices import MEASURED, Prices
from sharding.codecs.formats import codec_method
from sharding.plan.optimizer_traits import unpriced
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


class PredictedLosses:
    """The losses of one config in any layout. A search asks for thousands, so it keeps what they have in common.

    Args:
        config: of a new model.
        prices: by default the config's own.
    """

    def __init__(self, config: RunConfig, prices: Prices | None = None) -> None:
        self._config = config
        self._prices = prices or priced(config).prices
        self._model = sized_model(config)
        self._parameters = parameter_count(self._model)
        self._tokens = _tokens(config)
        self._batch = step_tokens(config)
        self._worth = cache(partial(self._prices.worth, config))
        self._rounds_factor = cache(partial(self._prices.local_steps_factor, config))

    def loss(self, stages: int, replicas: int) -> float:
        """Return the `reached_loss`."""
        prices = self._prices
        model = self._model
        parameters = self._worth(stages) * self._parameters
        factor = self._rounds_factor(replicas)
        loss = scaling_law.loss(parameters, self._tokens / factor, self._batch)
        if prices.lasting_power:  # the same gap, read as a lack of parameters and not of tokens
            fewer = parameters / factor**prices.lasting_power
            loss = max(loss, scaling_law.loss(fewer, self._tokens, self._batch))
        if prices.counts_shape and not model.generic:
            blocks = model.num_layers * block_parameters(model)
            loss += scaling_law.narrowness_loss(model.hidden_size, model.num_layers, blocks)
        return loss

    def token_factor(self, stages: int, replicas: int) -> float:
        """Return the `token_factor`."""
        if self._config.model.is_pretrained:
            return 1.0
        if self._worth(stages) == 1:
            return self._rounds_factor(replicas)
        return self._tokens / scaling_law.tokens_for(self.loss(stages, replicas), self._parameters, self._batch)


def reached_loss(config: RunConfig, stages: int, replicas: int, prices: Prices | None = None) -> float:
    """Return the law's loss for a new model at the end of its run, by default with the config's own prices."""
    return PredictedLosses(config, prices).loss(stages, replicas)


def token_factor(config: RunConfig, stages: int, replicas: int) -> float:
    """Return a run's tokens, over those with which the same model would reach its loss without saving any bytes.

    Training this many times as long does not give the plain model's loss: the factor grows with the tokens. It is 1 for
    a pretrained model, of which too little is measured.
    """
    if config.model.is_pretrained:
        return 1.0
    return PredictedLosses(config).token_factor(stages, replicas)


def unpriced_codecs(config: RunConfig, stages: int) -> list[str]:
    """Return such settings as `codec.name=topk`, unless the plan's trial has measured them."""
    names = dict.fromkeys(config.codec.at(boundary).name for boundary in range(stages - 1))
    settings = [f"codec.name={name}" for name in names if not codec_method(name).is_priced]
    return [setting for setting in settings if setting not in priced(config).prices.tried]


def unpriced_settings(config: RunConfig, stages: int) -> list[str]:
    """Return the same for methods of all kinds."""
    optimizers = [setting for setting in unpriced(config) if setting not in priced(config).prices.tried]
    return unpriced_codecs(config, stages) + optimizers


def not_priced_sentence(settings: list[str]) -> str:
    """Return what a plan says about them."""
    verb = "is" if len(settings) == 1 else "are"
    return (
        f"{' and '.join(settings)} {verb} not priced: nobody has measured the effect on the loss, and this plan leaves "
        "it out. `tessera trial` measures it."
    )
