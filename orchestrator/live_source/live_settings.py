"""The settings of a run with a live source. Its rows do not exist yet, so they cannot decide anything."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.columns import Column, asked_columns


def with_live_source(config: RunConfig) -> RunConfig:
    """Return the config without validation, and with the columns that its loss asks for. Raises ConfigError."""
    config = _without_inherited(config)
    for refusal in _refusals(config):
        raise ConfigError(f"{config.data.named} is a live source, {refusal}.")
    train = replace(config.train, validate_every=0, columns=_columns(config))
    return replace(config, train=train, data=replace(config.data, lengthens_rows=False, packing=False))


def _without_inherited(config: RunConfig) -> RunConfig:
    """Leave out what only the checkpoint's run has asked for, and what a live source cannot have."""
    named = config.checkpoint.named
    if not named:  # nothing is resumed
        return config
    off: dict[str, Any] = {"keep_best": False, "patience": 0, "max_spike_rollbacks": 0}
    train = replace(config.train, **{name: value for name, value in off.items() if f"train.{name}" not in named})
    data = config.data if "data.validation" in named else replace(config.data, validation="")
    return replace(config, train=train, data=data)


def _columns(config: RunConfig) -> list[str]:
    """Return `train.columns`. The participants need these types before there is any row."""
    columns = {name: Column(name) for name in asked_columns(config.train)}
    for written in config.data.live_columns:
        try:
            column = Column.parse(written)
        except ValueError:
            raise ConfigError(f"data.live_columns: {written!r} is no name with a type, such as ids:int32[8].") from None
        if column.name not in columns:
            raise ConfigError(f"data.live_columns names {column.name!r}, which the loss does not ask for.")
        columns[column.name] = column
    return [str(column) for column in columns.values()]


def _refusals(config: RunConfig) -> Iterator[str]:
    """Yield the end of a sentence for each setting that cannot work."""
    train = config.train
    data = config.data
    if data.mix:
        yield "which cannot be mixed with others: let it yield their rows, too"
    if not (config.site.starts_all and kind_of_run(config).takes_live_sources):
        yield "whose driver must start all participants: clubs, open runs and several sites cannot use it"
    if train.auto_seq_len or train.auto_steps or train.epochs:
        yield "whose rows are not known in advance: give numbers for train.steps and train.seq_len, and no train.epochs"
    if data.validation or train.tracks_best:
        yield "which has no validation: leave out data.validation, train.keep_best and train.patience"
    if data.tokenizer == "bpe":
        yield "from which no tokenizer can be learned: name one in data.tokenizer, such as the folder of a checkpoint"
    if train.objective != "next-token":
        yield "which needs train.objective=next-token"
    if train.max_spike_rollbacks:
        yield "whose rows cannot be skipped: leave out train.max_spike_rollbacks"
    if config.averaging.has_local_steps:
        yield "which needs the same weights in all replicas after each step: set averaging.interval=1"
    model = replace(config.model, vocab_size=config.model.vocab_size or 1)  # the tokenizer is not read yet
    if replace(config, model=model).codec_steps.calibrating or model_boundaries(model, config.codec, config.layout):
        yield "on which no codec can be calibrated: choose another codec.name"
