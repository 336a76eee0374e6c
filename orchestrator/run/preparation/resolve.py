"""Fills in what a run config leaves open: the run id, and what the corpus decides.

The driver calls `resolve_config` before it starts any participant. That opens the data, tokenising them if necessary,
and stores their fingerprint, the vocabulary size and the sizes that follow from them. It prints what it has found, and
warns of settings that have no effect. Most decisions are `with_...` functions of this folder's other files.

The config's `site` says what this command does: whether it `trains` or only serves, and whether it `starts_all`
participants. If not, it has an invitation with the run's fingerprint, which its own data must match.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from functools import cache

from rich.console import Console

from actors.membership.view import Member
from actors.run_events.base import RunEvent
from actors.run_events.driver import DataFound
from actors.run_events.settings import SettingNotApplied
from orchestrator.artifacts.migrations.format_1 import is_given_fingerprint
from orchestrator.config.checks import with_model_share
from orchestrator.config.custom_codec import with_custom_codec
from orchestrator.config.derived_defaults import rounding_lines
from orchestrator.config.invitation import RunData, ticket_settings
from orchestrator.config.local_checks import check_deepspeed
from orchestrator.config.new_architecture import with_vocabulary
from orchestrator.config.optimizer_checks import ema_warnings, schedule_warnings
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.scenarios.churn import ChurnAction
from orchestrator.data.config import NO_CORPUS, STANDARD_LIBRARY
from orchestrator.data.fingerprint import difference, live_fingerprint
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.samples.splitting import shard_splits
from orchestrator.data.stored.source_digest import check_complete
from orchestrator.data.tokens.model_tokenizer import read_tokenizer
from orchestrator.data.tokens.tokenised import chosen_tokenizer, named_tokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from orchestrator.environment.output.shareable import without_credentials
from orchestrator.run.checkpoints.resume import resumed_run_id
from orchestrator.run.checkpoints.resumed_data import (
    continues_rows,
    earlier_progress,
    validated_as,
    with_earlier_rows,
    with_earlier_split,
)
from orchestrator.run.local.batch_job import batch_run_id
from orchestrator.run.local.ray_job import job_run_id
from orchestrator.run.migrations.begun_trainings import earlier_ids_fingerprint, with_former_data
from orchestrator.run.migrations.tokenizers import with_earlier_tokenizer
from orchestrator.run.participants.names import participant_names, run_name
from orchestrator.run.participants.other_sites import tickets_of
from orchestrator.run.participants.specs import check_overrides, churn_schedule, fault_schedule
from orchestrator.run.preparation.columns import with_column_names, with_column_types, with_invited_columns
from orchestrator.run.preparation.config_notes import replaced_ids
from orchestrator.run.preparation.data_sizes import (
    pair_lines,
    with_data_sizes,
    with_num_ids,
    with_possible_objective,
)
from orchestrator.run.preparation.data_summary import beginning, data_lines, overlap_lines
from orchestrator.run.preparation.ids_beside_text import with_needed_ids
from orchestrator.run.preparation.left_out import has_its_fingerprint, with_left_out
from orchestrator.run.preparation.lesson_hook import lesson_rules
from orchestrator.run.preparation.new_model import new_model_lines, vocabulary_lines
from orchestrator.run.preparation.new_tokens import with_new_tokens
from orchestrator.run.preparation.other_columns import with_same_samples
from orchestrator.run.preparation.pretrained_start import frozen_lines, pinned, start_lines, switch_lines
from orchestrator.run.preparation.replaced_settings import replaced_settings, unused_with_data
from orchestrator.run.preparation.separator import with_found_separator, with_separator
from orchestrator.run.preparation.start_notes import (
    export_lines,
    method_notes,
    round_notes,
    settings_that_methods_ignore,
)
from orchestrator.run.preparation.unused_settings import is_of_run, unused_settings
from orchestrator.telemetry.optional_trackers import check_trackers
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.columns import columns_of

NO_PLAIN_LLAMA = (
    "With `transform` above 6x, this model will be no plain Llama: its export has a modelling file, which transformers "
    "loads with trust_remote_code=True. codec.ratio=6 or lower gives a plain one."
)


def resolve_config(
    config: RunConfig, console: Console | None = None, report_event: Callable[[RunEvent], None] | None = None
) -> RunConfig:
    """Return the config with its run id, data fingerprint and vocabulary size, and check its schedules.

    With a console, print what data was found; `report_event` gets the same for the report. It also gets the
    settings that do not take effect. Without it, these are printed, too.
    Raises ValueError (ConfigError, DataError).
    """
    check_trackers(config.telemetry)
    invited: Sequence[Member] = ()
    if not config.site.starts_all:
        roster = tickets_of(config).checked_roster()
        invited = roster.members
        config = dataclasses.replace(config, run_id=roster.run_id)
    config = with_run_id(dataclasses.replace(config, run_id=config.run_id or resumed_run_id(config)))
    check_schedules(config, invited)
    config = resolve_data(config, console, report_event)
    if console is not None:
        for line in _method_lines(config):
            console.print(line)
    _tell([*unused_settings(config), *settings_that_methods_ignore(config)], config, console, report_event)
    return config


def with_run_id(config: RunConfig) -> RunConfig:
    """Return the config with its own run id, with that of its job, or else with a new one."""
    run_id = config.run_id or batch_run_id(config) or job_run_id()
    return dataclasses.replace(config, run_id=run_id or run_name())


def check_schedules(config: RunConfig, invited: Sequence[Member] = ()) -> None:
    """Raise ConfigError for a fault, a join or an override that fits no participant, and for DeepSpeed's settings."""
    sized = with_data_sizes(with_left_out(config)) if config.faults or config.churn else config  # those name steps
    fault_schedule(sized)
    joins = sum(event.action is ChurnAction.JOIN for event in churn_schedule(sized))
    started = participant_names(config.run_id, config.layout.founders + joins)
    check_deepspeed(config.local)
    check_overrides(config, [member.name for member in invited] or started)


def check_has_corpus(config: RunConfig, *, is_invited: bool) -> None:
    """Raise ConfigError if no site of a run would have its corpus."""
    if not config.data.source and config.model.is_pretrained:
        raise ConfigError("A pretrained model needs data to train on: name yours in data.source.")
    if config.data.source == NO_CORPUS and not is_invited:
        raise ConfigError("data.source=none needs mesh.invitation_dir: another site must have the corpus.")


def founding_notes(asked: RunConfig, config: RunConfig) -> list[str]:
    """Return what a club's host should know of the settings that all members will share, before the stages are cut.

    `asked` is the host's own config, and `config` that of the model version to be trained, with its data.
    """
    layout = config.layout
    if layout.stages == 1:  # the planner chooses, and a club has at least two
        layout = dataclasses.replace(layout, stages=min(2, config.model.num_layers), layers_per_stage=[])
        config = dataclasses.replace(config, layout=layout)
    notes = [*unused_settings(asked), *settings_that_methods_ignore(asked)]
    unused = [note.line for note in notes if is_of_run(note.setting)]
    return [*_method_lines(config), *unused]


def _method_lines(config: RunConfig) -> list[str]:
    """Return what the codec and the rounds mean for the model."""
    lines = [*new_model_lines(config), *rounding_lines(config)]
    if model_boundaries(config.model, config.codec, config.layout):
        lines.append(NO_PLAIN_LLAMA)
    return [*lines, *round_notes(config), *method_notes(config)]


def _tell(
    notes: Iterable[SettingNotApplied],
    config: RunConfig,
    console: Console | None,
    report_event: Callable[[RunEvent], None] | None,
) -> None:
    """Report or print the settings that do not take effect, as far as this site's user has given them."""
    # Skip the run's shared settings if someone else has chosen them, who was warned before the run was founded.
    is_run_decided = config.mesh.has_ticket or not (config.site.chooses_start or config.site.gathers)
    for note in notes:
        if is_run_decided and is_of_run(note.setting):
            continue
        if report_event is not None:
            report_event(note)
        elif console is not None:
            console.print(note.line)


def resolve_data(
    config: RunConfig, console: Console | None = None, report_event: Callable[[RunEvent], None] | None = None
) -> RunConfig:
    """Read the corpus and return the config with its fingerprint and vocabulary size.

    Raises ValueError, also when the corpus is not that of the invitation, or of `data.fingerprint`.

    Three kinds of site return before the corpus is opened: one whose *live source* makes rows while the run trains, one
    that only serves, and one with `data.source=none`, which takes the facts from its invitation. For the others, a
    training that *has begun* (it is resumed, or was founded elsewhere) must keep its tokens and samples, so its
    fingerprint guides how the data are read, and some faults that would refuse a new training are only warnings.
    """

    def say(line: str) -> None:
        if console is not None:
            console.print(line)

    # Pin the model, and find out how the sources are to be read. A run that has begun must read them as before.
    config = with_earlier_tokenizer(pinned(with_column_names(config)))
    if config.data.is_live and config.site.trains:
        return _resolve_live(config, say, report_event)
    invited = None if config.site.starts_all else tickets_of(config).data()
    asked = config.train
    if config.site.trains:
        check_has_corpus(config, is_invited=invited is not None)
        check_complete(config.data)
    source = "the sources of data.mix" if config.data.mix else without_credentials(config.data.source)
    on_build = cache(lambda: say(f"Tokenising {source}, once on this machine ..."))
    config = with_needed_ids(config, invited.fingerprint if invited else "", on_build)
    config = with_former_data(config, lambda begun: has_its_fingerprint(begun, on_build))
    config = with_left_out(config, config.data.fingerprint or (invited.fingerprint if invited else ""), on_build)
    config = with_earlier_split(config, on_build)
    # An earlier release may have read or hashed the checkpoint's data in another way. Its fingerprint selects that way.
    if config.checkpoint.resume and invited is None and not config.data.fingerprint:
        readable = dataclasses.replace(config, data=with_num_ids(config))
        earlier = earlier_ids_fingerprint(with_possible_objective(readable, on_build), on_build)
        config = dataclasses.replace(config, data=dataclasses.replace(config.data, fingerprint=earlier))
    config = with_same_samples(config, on_build)
    if asked.teaches and config.site.trains:
        for line in lesson_rules().objective_lines(config, on_build):
            say(line)
    # Decide the sizes that follow from the data.
    if asked.epochs and not asked.auto_seq_len:  # counting the samples would read the table of repeated documents
        config = _with_splits(config)
    unsized = config
    config = with_data_sizes(config, on_build)
    if config.site.trains:
        _tell(replaced_settings(unsized, config), config, console, report_event)
    model_lines = start_lines(config) if config.site.trains else frozen_lines(config.model)
    for line in model_lines:
        say(line)
    for line in switch_lines(config):
        say(line)
    # A site that only serves or only computes reads no data.
    if not config.site.trains:
        return _with_data(config, invited or _without_corpus(config))
    if config.data.source == NO_CORPUS and invited is not None:
        config = with_invited_columns(with_earlier_rows(config, invited.fingerprint), invited.vocab_size)
        return _with_data(_with_invited_separator(config, None), invited)
    # Open the data.
    config = _with_splits(config)
    data = with_num_ids(config)
    if invited is not None:  # the run's hashes choose how text is split and ids are read; see `data/migrations/`
        fingerprint = data.fingerprint or invited.fingerprint
        data = dataclasses.replace(data, tokenizer_hash=invited.tokenizer_hash, fingerprint=fingerprint)
    # If a resume has raised train.seq_len on the same corpus, go on from the position in the shorter rows.
    longer = with_earlier_rows(config)
    if longer is not config:
        longer = _with_splits(longer)
        split = dataclasses.replace(data, splits=longer.data.splits)
        if continues_rows(longer, split, on_build):
            config = longer
            data = split
    tokens = OpenTokens(data, config.train).open(on_build)
    description = tokens.description
    if config.model.is_pretrained and config.data.num_ids and not description.has_given_ids:
        read_tokenizer(config.model.pretrained)  # raises: texts need the tokenizer that the model lacks
    config = with_column_types(config, description.columns, max(config.model.vocab_size, description.vocab_size))
    if description.has_given_ids and data.num_ids != ByteTokenizer.vocab_size:
        config = dataclasses.replace(config, data=data)
    # Decide what needs the tokens themselves: the separator of documents, and the new tokens of a fine-tuning.
    begun = earlier_progress(config, description.fingerprint)
    is_decided = not config.site.starts_all or bool(config.data.fingerprint and config.data.tokenizer_hash)
    has_begun = is_decided or bool(begun.samples)
    if is_decided:
        config = _with_invited_separator(config, description.separator)
        separator_lines: list[str] = []
    else:
        config, separator_lines = with_found_separator(config, tokens, has_begun=has_begun)
    if description.lesson is not None and not has_begun:
        lesson_rules().check(unsized, config, description)
    config, token_lines = with_new_tokens(config)
    # Tell the user what was found.
    validating = validated_as(config, description.fingerprint) if data.validation else config
    lines = [*data_lines(description, validating, asked, begun), *pair_lines(config), *token_lines, *separator_lines]
    if not has_begun or (console is not None and not config.mesh.has_ticket):
        lines += overlap_lines(description, dataclasses.replace(config, data=data), has_begun=has_begun)
    if console is not None and not config.mesh.has_ticket:  # only the run's owner can change these
        lines += schedule_warnings(config.optimizer, config.train.steps)
        lines += ema_warnings(config.optimizer, config.train.steps)
        if not config.model.is_pretrained:
            sized = dataclasses.replace(config.model, vocab_size=description.vocab_size)
            lines += export_lines(dataclasses.replace(config, model=sized), tokens.tokenizer)
    say("\n".join([f"{lines[0]} {beginning(description)}", *lines[1:]]))
    if report_event is not None:
        report_event(DataFound(tuple(lines), tokens.padding_share()))
    _tell(unused_with_data(config, description), config, console, report_event)
    _tell(replaced_ids(config, tokens.tokenizer), config, console, report_event)
    # Refuse data that are not those of the run.
    for expected in (config.data.fingerprint, invited.fingerprint if invited else ""):
        if expected and expected != description.fingerprint and not is_given_fingerprint(config, expected):
            hint = " (stdlib needs the same Python release)" if source == STANDARD_LIBRARY else ""
            hint = ", with the same weights" if data.mix else hint
            why = difference(description.fingerprint, expected, has_validation=bool(data.validation))
            raise ConfigError(
                f"{data.named} is not the run's data: it has the fingerprint {description.fingerprint}, "
                f"the run {expected}; {why}. Use the same data at every "
                f"site{hint}, or data.source=none at one that only computes."
            )
    return _with_fitting_data(
        config, RunData(description.fingerprint, description.vocab_size, description.tokenizer), say
    )


def _resolve_live(
    config: RunConfig, say: Callable[[str], None], report_event: Callable[[RunEvent], None] | None
) -> RunConfig:
    """Do what `resolve_data` does for a live source, of which only the tokenizer is known."""
    tokenizer = named_tokenizer(config.data)
    config, token_lines = with_new_tokens(with_separator(with_data_sizes(config), tokenizer.separator))
    rows = config.train.num_microbatches * config.train.microbatch_size
    summary = (
        f"The source {config.data.part_name!r} gives its rows while the run trains, {rows:,} for each step. Nothing is "
        "held out, so there is no validation."
    )
    for line in (*start_lines(config), *switch_lines(config), summary, *token_lines):
        say(line)
    if report_event is not None:
        report_event(DataFound((summary, *token_lines)))
    ids = tokenizer.vocab_size
    if config.data.tokenizer == "bytes":  # the source may have ids of its own
        ids = max(ids, with_num_ids(config).num_ids)
    config = with_column_types(config, columns_of(config.train), max(config.model.vocab_size, ids))
    fingerprint = live_fingerprint(config.data, tokenizer.fingerprint, config.train.seq_len)
    return _with_fitting_data(config, RunData(fingerprint, ids, tokenizer.fingerprint), say)


def _with_fitting_data(config: RunConfig, found: RunData, say: Callable[[str], None]) -> RunConfig:
    """Return the config with these data. Raises ConfigError if their tokenizer's `vocab_size` does not fit."""
    in_model = dataclasses.replace(found, vocab_size=config.model.vocab_size)
    if config.model.pretrained_hash:  # some models have more vectors than their tokenizer has ids
        if found.vocab_size > config.model.vocab_size:
            raise ConfigError(
                f"data.tokenizer={config.data.tokenizer} has {found.vocab_size} ids, but the model knows only "
                f"{config.model.vocab_size}. Use the model's own tokenizer: leave data.tokenizer out."
            )
        return _with_data(config, in_model)
    if config.model.generic and config.model.vocab_size:
        for line in vocabulary_lines(config, found.vocab_size):
            say(line)
        return _with_data(config, in_model)
    if config.model.vocab_size not in (0, found.vocab_size):
        raise ConfigError(
            f"model.vocab_size={config.model.vocab_size} does not match the tokenizer, which has {found.vocab_size} "
            "ids. Leave it at 0."
        )
    return _with_data(config, found)


def _with_splits(config: RunConfig) -> RunConfig:
    """Return the config with `data.splits`. A ticket has them already. Raises DataError."""
    if config.mesh.has_ticket or config.train.has_pairs or not config.site.trains:
        return config
    splits = shard_splits(config.data, config.train)
    return dataclasses.replace(config, data=dataclasses.replace(config.data, splits=splits))


def _with_invited_separator(config: RunConfig, otherwise: int | None) -> RunConfig:
    """Return the config with the separator of its invitation, if that names one. Raises ConfigError."""
    invited = int(ticket_settings(config).get("model.separator_id", -1))
    return with_separator(config, invited if invited >= 0 else otherwise, is_needed=invited >= 0)


def _without_corpus(config: RunConfig) -> RunData:
    """Return what a run that only answers requests knows of its tokens. Raises DataError."""
    data = config.data
    tokenizer = data.tokenizer_hash or (data.tokenizer if data.tokenizer in ("bytes", "bpe") else "")
    tokenizer = tokenizer or chosen_tokenizer(data).parse().fingerprint
    fingerprint = data.fingerprint or tokenizer  # with one, sites may have their tokenizer anywhere
    return RunData(fingerprint, config.model.vocab_size or ByteTokenizer.vocab_size, tokenizer)


def _with_data(config: RunConfig, data: RunData) -> RunConfig:
    """Return the config with what the data decide. Raises ConfigError if the vocabulary does not fit it."""
    if 0 < data.vocab_size <= config.model.separator_id:
        raise ConfigError(
            f"model.separator_id={config.model.separator_id} is no token: the ids are 0 to {data.vocab_size - 1}."
        )
    config = dataclasses.replace(
        config,
        model=with_vocabulary(config.model, data.vocab_size),
        data=dataclasses.replace(config.data, fingerprint=data.fingerprint, tokenizer_hash=data.tokenizer_hash),
    )
    return with_custom_codec(with_model_share(config))  # its parameters may depend on the vocabulary
