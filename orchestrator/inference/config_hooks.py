"""Checks the settings of a run that answers requests."""

from __future__ import annotations

from orchestrator.config.extension import ConfigExtension
from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import ConfigError, RunConfig


class ServingSettings(ConfigExtension):
    """See `ConfigExtension` for when each method is called."""

    def check(self, config: RunConfig) -> None:
        """Refuse a model that the stages cannot generate with, and settings that only a training run has a use for."""
        serve = config.serve
        model = config.model
        if serve.answers and model.block:
            raise ConfigError(f"The block {model.block!r} has no key-value cache, so this model cannot be served.")
        if not serve.only:
            return
        if config.checkpoint.url:
            raise ConfigError("A run with serve.only writes no checkpoints. Start it with `tessera serve`.")
        for key, local in variants(config.local).items():
            if local.data_parallel > 1:
                raise ConfigError(
                    f"{key}.data_parallel={local.data_parallel} has no use without training. Use "
                    f"{key}.tensor_parallel, or more replicas."
                )


EXTENSION = ServingSettings()
