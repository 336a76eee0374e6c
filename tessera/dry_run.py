"""Implements `--dry-run`: makes the checks of a real start that need no data and no network, and prints the settings.

A command that trains or serves calls `check_run`, and others call `check_preparation`. Whether an input exists is left
to the real start, since a dry run is often made on another machine.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Collection

from orchestrator.config.loading import as_settings, as_yaml
from orchestrator.config.paths import OF_A_RUN, REPORT, check_places, check_protocols, with_absolute_paths
from orchestrator.config.run_config import RunConfig
from orchestrator.config.unset import COMPUTE_TYPE
from orchestrator.data.config import PART, DataConfig
from orchestrator.run.features.extension import RUN_EXTENSIONS
from sharding.parts import find_part
from tessera import runs
from tessera.own_parts import with_parts
from tessera.registry import callback_class


def print_settings(config: RunConfig) -> int:
    """Print the settings as YAML, without those that the run chooses from its hardware. Return the exit code."""
    values = as_settings(config)
    unset = config.checkpoint.unset
    for key in unset:
        section, name = key.split(".")
        del values[section][name]
    if COMPUTE_TYPE in unset:  # a printed `model.dtype` would force that dtype on GPUs, too
        del values["model"]["dtype"]
    if unset:
        sys.stdout.write(f"# The run chooses these from its hardware: {', '.join(unset)}\n")
    sys.stdout.write(as_yaml(config, values_of=lambda _: values))
    return 0


def check_preparation(config: RunConfig, places: Collection[str] = ()) -> RunConfig:
    """Check and complete a config like `own_parts.prepared`, but run no custom data source. Raises ValueError."""
    check_places(config, places)
    check_protocols(config)
    for data, _ in config.data.sources():
        if data.part_name:
            find_part("source", data.part_name)
        elif config.trains and (data.source or not config.model.is_pretrained):  # see `check_has_corpus`
            _check_reading(data)
    if config.data.validation.startswith(PART):
        find_part("source", config.data.validation.removeprefix(PART))
    return with_absolute_paths(with_parts(config))


def _check_reading(data: DataConfig) -> None:
    """Raise DataError for settings with which no source could be read."""
    from orchestrator.data.corpus.corpus import check_source
    from orchestrator.data.tokens.bpe import check_vocab_size

    check_source(data)
    if data.tokenizer == "bpe":
        check_vocab_size(data.vocab_size)


def check_run(command: str, config: RunConfig) -> None:
    """Raise ValueError for what a command that trains or serves would refuse at its start."""
    from orchestrator.run.checkpoints.resume import check_choice
    from orchestrator.run.preparation.config_notes import unused_in_config
    from orchestrator.run.preparation.resolve import check_has_corpus, check_schedules, with_run_id

    config = check_preparation(config, REPORT if command == "reference" else OF_A_RUN)
    runs.check_command(command, config)
    if config.site.trains:
        for note in unused_in_config(config):
            sys.stderr.write(f"tessera: warning: {note.sentence}.\n")
    # `starts_all`: this site launches all first participants, so it has not joined with a ticket or an invitation.
    if config.site.trains and config.site.starts_all:
        check_has_corpus(config, is_invited=False)
    for name in config.telemetry.callbacks:
        callback_class(name)  # only look it up, since its constructor may write files
    # Check faults, churn and overrides, with placeholders for what depends on the data. That is possible only
    # if this command decides the participants' names and the layout, and not members who have yet to join.
    if config.site.starts_all and not config.site.gathers:
        train = config.train
        if train.epochs or train.auto_steps:  # the data decide the length, so any step may be reached
            train = dataclasses.replace(train, steps=10**9, epochs=0, auto_steps=False)
        train = dataclasses.replace(train, auto_seq_len=False)  # no schedule depends on it
        data = dataclasses.replace(config.data, lengthens_rows=False)
        check_schedules(with_run_id(dataclasses.replace(config, train=train, data=data)))
    if command == "reference":
        from orchestrator.run.reference.driver import check_reference  # it imports torch

        check_reference(config)
        return
    runs.check_address(config)
    check_choice(config.checkpoint)
    for extension in RUN_EXTENSIONS.all():
        extension.check(config)
