"""Completes a user's config by its own parts, before a run begins. A ticket's config never passes through here."""

from __future__ import annotations

import dataclasses

from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import RunConfig
from tessera.sources import PREFIX, written_source


def prepared(config: RunConfig) -> RunConfig:
    """Return the config with its block measured, its source written, and absolute paths. Raises ValueError."""
    config, data = with_block(config), config.data
    if data.source.startswith(PREFIX):
        config = dataclasses.replace(config, data=dataclasses.replace(data, source=str(written_source(data))))
    return with_absolute_paths(config)


def with_block(config: RunConfig) -> RunConfig:
    """Return the config with the hash and the costs of its own block, if it has one. Raises ValueError."""
    if not config.model.block:
        return config
    from tessera.block_costs import measured  # it imports torch

    return dataclasses.replace(config, model=measured(config.model, config.train.seq_len))
