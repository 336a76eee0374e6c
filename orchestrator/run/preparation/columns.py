"""Decides `train.columns`: the further numbers of each row, such as weights, that a custom loss asks for.

The loss's arguments name the columns, but only reading all rows shows their types. So `resolve_data` calls
`with_column_names` before it reads the data, and `with_column_types` afterwards.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from orchestrator.config.extension import kind_of_run
from orchestrator.config.invitation import ticket_settings
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.columns import ROW_LENGTHS, Column, asked_arguments, asked_columns, columns_of


def with_column_names(config: RunConfig) -> RunConfig:
    """Return the config with the columns that its loss asks for, so that its data can be read.

    Their types are placeholders until `with_column_types`. Raises PartError, ConfigError.
    """
    if config.mesh.has_ticket or not config.site.trains:
        return config
    config = with_rows_apart(config)
    names = asked_columns(config.train)
    liars = config.consensus.liars
    if names and (liars or not kind_of_run(config).trusts_members):
        run = f"a run with consensus.liars={liars}" if liars else "an open run"
        raise ConfigError(
            f"The loss asks for the column '{names[0]}', but in {run} an earlier stage could change its values to "
            "steer or end the training; use a loss without columns, or train only with machines that you trust."
        )
    if names == tuple(column.name for column in columns_of(config.train)):
        return config
    return replace(config, train=replace(config.train, columns=[str(Column(name)) for name in names]))


def with_rows_apart(config: RunConfig) -> RunConfig:
    """Keep rows of token ids from being joined if the loss asks for their lengths. Raises PartError."""
    if config.data.join_rows is not None or ROW_LENGTHS not in asked_arguments(config.train):
        return config
    return replace(config, data=replace(config.data, join_rows=False))


def with_column_types(config: RunConfig, found: Sequence[Column], vocab_size: int) -> RunConfig:
    """Return the config with the types that its data have, after trying the loss with them. Raises PartError."""
    if config.mesh.has_ticket or not config.train.columns:
        return config
    from sharding.model.loss_trial import with_tried_loss  # it imports torch

    types = {column.name: str(column) for column in found}
    train = replace(config.train, columns=[types[column.name] for column in columns_of(config.train)])
    return replace(config, train=with_tried_loss(train, vocab_size))


def with_invited_columns(config: RunConfig, vocab_size: int) -> RunConfig:
    """Return `with_column_types` for a site without the data, whose invitation has the types. Raises ValueError."""
    invited = [Column.parse(str(written)) for written in ticket_settings(config).get("train.columns", ())]
    if not {column.name for column in invited}.issuperset(column.name for column in columns_of(config.train)):
        return config  # it has another loss than the run, and comparing their settings says so
    return with_column_types(config, invited, vocab_size)
