"""Completes a user's config with facts about its custom parts, before a run begins.

A *part* is code of the user's that a setting names: a block, loss, codec, optimizer, schedule or data source. Commands
and API calls pass their config through `prepared`, which tries each part, and records what the run needs to know, such
as its hash and its costs. A config that comes from a ticket, with which a machine joins someone else's run, never
passes through here.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection

from orchestrator.config.block_checks import check_block
from orchestrator.config.custom_codec import may_continue, with_custom_codec
from orchestrator.config.custom_schedule import with_schedule_table
from orchestrator.config.dropout import check_dropout
from orchestrator.config.local_checks import check_local
from orchestrator.config.optimizer_checks import check_optimizers
from orchestrator.config.paths import OF_A_RUN, check_places, with_absolute_paths
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sized_model import sized_model
from orchestrator.data.config import PART, DataConfig
from sharding.config import AveragingConfig, OptimizerConfig
from sharding.extensions import Hook
from sharding.parts import is_custom
from tessera.sources import SourceWriter, written_source

_WITH_LIVE_SOURCE: Hook[Callable[[RunConfig], RunConfig]] = Hook("orchestrator", "live_settings", "with_live_source")
_DESCRIBED_OPTIMIZERS: Hook[Callable[..., tuple[OptimizerConfig, AveragingConfig]]] = Hook(
    "sharding", "optimizer_trial", "described"
)
"""Tries a run's custom optimizers, and returns these two sections with their hashes and descriptions."""


def prepared(
    config: RunConfig, write: SourceWriter = written_source, *, places: Collection[str] = OF_A_RUN
) -> RunConfig:
    """Return the config with its parts measured, its source written, and absolute paths. Raises ValueError.

    write: runs a custom data source and returns the file with its rows, or None for a live source, which needs the
        model in training and so runs later.
    places: the settings that name folders or URLs which the command writes to, or keeps using. They are checked.
    """
    check_places(config, places)
    config = with_parts(config)

    def file_or_source(source_config: DataConfig) -> str:
        file = write(source_config) if source_config.part_name else None
        return str(file or source_config.source)

    data = config.data.with_sources(file_or_source)
    if data.validation.startswith(PART):
        if (written := write(dataclasses.replace(data, source=data.validation))) is None:
            raise ConfigError(f"data.validation={data.validation} is a live source, but validation needs fixed rows.")
        data = dataclasses.replace(data, validation=str(written))
    config = dataclasses.replace(config, data=data)
    if data.is_live:
        config = _WITH_LIVE_SOURCE.require("A live source")(config)
    return with_absolute_paths(config)


def with_parts(config: RunConfig) -> RunConfig:
    """Return the config with the hash and the description of each custom part. Raises ValueError."""
    config = with_block(config)
    check_dropout(config)
    config = with_optimizers(with_parameter_groups(with_codec(with_loss(config))))
    return with_schedule_table(config, anew=True)


def with_loss(config: RunConfig) -> RunConfig:
    """Return the config with the hash of its custom loss, if it has one. Raises ValueError."""
    if not config.train.loss:
        return config
    from orchestrator.run.preparation.columns import with_column_names, with_rows_apart
    from sharding.model.loss_trial import with_tried_loss  # it imports torch

    # Try the loss without the data's extra columns. One that asks for columns is tried later, once the data are read.
    tried = with_tried_loss(dataclasses.replace(config.train, columns=[]), config.model.vocab_size)
    config = dataclasses.replace(config, train=dataclasses.replace(tried, columns=config.train.columns))
    return with_column_names(with_rows_apart(config))


def with_codec(config: RunConfig) -> RunConfig:
    """Return the config with the hash and the description of its custom codec, if it has one. Raises ValueError."""
    if config.codec.options and not config.codec.custom_name:
        raise ConfigError(f"codec.options is for a custom codec, and {config.codec.name} is built in. Leave it out.")
    return with_custom_codec(config)


def with_block(config: RunConfig) -> RunConfig:
    """Return the config with the hash and the costs of its custom block, if it has one. Raises ValueError."""
    if not config.model.block:
        return config
    from sharding.custom_block.measure import measured  # it imports torch

    config = dataclasses.replace(config, model=measured(config.model, config.train.seq_len, trains=config.trains))
    check_local(config)
    check_block(config)
    return config


def with_parameter_groups(config: RunConfig) -> RunConfig:
    """Check the patterns of `optimizer.groups`, and return the config with `optimizer.tables`. Raises ValueError.

    *Tables* are parameters that have the shape of a matrix, but are no weights; see `sharding.optimizers.tables`.
    """
    model = _as_measured(config).model
    if not config.site.trains:
        return config
    if config.optimizer.groups:
        from sharding.optimizers.group_checks import check_groups  # it imports torch

        check_groups(config.optimizer, model)
    if model.lora_rank or not (model.generic or model.has_custom_layers):  # LoRA and built-in layers train no tables
        return config
    from sharding.optimizers.tables import find_tables

    optimizer = dataclasses.replace(config.optimizer, tables=find_tables(model, config.train.seq_len))
    return dataclasses.replace(config, optimizer=optimizer)


def with_optimizers(config: RunConfig) -> RunConfig:
    """Return the config with the hashes and the descriptions of its custom optimizers. Raises ValueError."""
    has_custom_outer = is_custom("outer_optimizer", config.averaging.outer_optimizer)
    if not (has_custom_outer or is_custom("optimizer", config.optimizer.name)):
        return config
    described = _DESCRIBED_OPTIMIZERS.require("A custom optimizer")
    optimizer, averaging = described(_as_measured(config), may_continue=may_continue(config))
    config = dataclasses.replace(config, optimizer=optimizer, averaging=averaging)
    check_optimizers(config)
    return config


def _as_measured(config: RunConfig) -> RunConfig:
    """If a custom codec adds layers (`model.ends`), fill in the vocabulary size with which those were measured."""
    return dataclasses.replace(config, model=sized_model(config)) if config.model.ends else config


def for_planning(config: RunConfig, write: SourceWriter = written_source) -> RunConfig:
    """Return the config with all that a plan needs. The data are read only if they decide a size. Raises ValueError."""
    if not (config.train.auto_seq_len or config.train.epochs or config.train.auto_steps):
        return with_parts(config)
    from orchestrator.run.preparation.data_sizes import with_data_sizes

    return with_data_sizes(prepared(config, write, places=()))
