"""Computes the sizes of a run that follow from its data: `auto` lengths and steps, `train.epochs`, numbers of pairs.

`resolve_data` calls `with_data_sizes` before the launch, so that participants only see plain numbers. A site that joins
takes them from its ticket, and a resumed run keeps its checkpoint's length if the tokens are the same.

A *lesson* is a run with `train.objective=teach`, and *pairs* are the chosen and rejected answers of preference tuning.
A corpus has an `index` if it consists of conversations, and none if it is plain text. `on_build` is called before a
source is tokenised, which may take long.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_data import has_same_training_samples, with_saved_rows
from orchestrator.config.checks import check
from orchestrator.config.custom_schedule import with_schedule_table
from orchestrator.config.extension import kind_of_run
from orchestrator.config.fine_tuning import warmup_steps
from orchestrator.config.invitation import invitation_of
from orchestrator.config.pretrained import lacks_tokenizer
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import STANDARD_LIBRARY, DataConfig
from orchestrator.data.samples.description import DataDescription
from orchestrator.data.samples.lesson_plan import LEARNED_LOSS, MIN_PASSES, MIN_STEPS
from orchestrator.data.samples.source import OpenTokens, describe
from orchestrator.run.checkpoints.resumed_data import Progress, continues_rows, earlier_progress, with_earlier_rows
from orchestrator.run.preparation.lesson_hook import lesson_rules
from sharding.train_config import TrainConfig

FEW_HELD_OUT = 30
"""With fewer held-out pairs, an accuracy is uncertain by more than about a tenth."""

USUAL_LENGTH = 2048
"""Packing alone does not make rows longer than this, since memory grows with the length."""
MAX_LENGTH = 8192
"""The limit of `auto` for a model that names no context."""
TEXT_LENGTH = 512
"""The greatest length that `auto` chooses for the sake of plain text, or of a lesson's ordinary conversations."""


def with_data_sizes(config: RunConfig, on_build: Callable[[], None] = lambda: None) -> RunConfig:
    """Return the config with these sizes. Tickets and invitations have them already. Raises ValueError."""
    sized = with_schedule_table(_sized(replace(config, data=with_num_ids(config)), on_build))
    return replace(sized, data=replace(sized.data, num_ids=config.data.num_ids))


def with_num_ids(config: RunConfig) -> DataConfig:
    """Return the settings that can read token ids which have come without a tokenizer."""
    data = config.data
    if data.tokenizer != "bytes" or (config.model.is_pretrained and not lacks_tokenizer(config.model.pretrained)):
        return data
    return replace(data, num_ids=data.num_ids or config.model.vocab_size)


def _sized(config: RunConfig, on_build: Callable[[], None]) -> RunConfig:
    """Decide the objective, the packing, the length, the steps and the warm-up.

    The order is required: the objective and the packing shape the rows, the rows' length decides the number of samples,
    and that decides the steps. Only a site that starts the run and has the data measures them.
    """
    config = _with_sizes_of_ticket(config)
    config = _as_begun(config, on_build)
    config = with_possible_objective(config, on_build)
    config = _with_whole_conversations(config, on_build)
    train = config.train
    site = config.site
    # Packing is turned off where it is impossible, and where the resumed checkpoint has unpacked samples.
    if config.data.packing:
        unpacked = replace(config, data=replace(config.data, packing=False))
        if train.has_pairs or not config.model.can_pack or (site.trains and _resumed_length(unpacked)):
            config = unpacked
    if not (train.auto_seq_len or train.auto_steps or train.epochs or train.has_pairs):
        return config
    if site.trains and site.starts_all and config.data.is_here:
        if train.auto_seq_len:
            train = replace(train, seq_len=_resumed_length(config) or _length(config, on_build))
        if train.auto_steps or train.epochs or train.has_pairs:
            sized = replace(config, train=replace(train, auto_seq_len=False))
            longer = with_earlier_rows(sized)
            if longer is not sized and continues_rows(longer, config.data, on_build):
                sized = longer
            description = describe(config.data, sized.train, on_build)
            train = _counted(train, description, earlier_progress(sized, description.fingerprint))
    if train.auto_steps and train.teaches and train.validate_every and not train.epochs:
        train = replace(train, learned_loss=LEARNED_LOSS)
    optimizer = config.optimizer
    if train.auto_warmup:
        optimizer = replace(optimizer, warmup_steps=warmup_steps(train.steps))
    config = replace(
        config,
        optimizer=optimizer,
        train=replace(train, epochs=0.0, auto_seq_len=False, auto_steps=False, auto_warmup=False),
    )
    check(config)
    return config


def _with_whole_conversations(config: RunConfig, on_build: Callable[[], None]) -> RunConfig:
    """Raise `seq_len` to fit the conversations if `data.lengthens_rows` says that nobody has chosen it."""
    if not config.data.lengthens_rows:
        return config
    config = replace(config, data=replace(config.data, lengthens_rows=False))
    length = config.train.seq_len
    if length != TrainConfig.seq_len and not config.checkpoint.resume:  # a program has changed it
        return config
    if config.site.starts_all and _has_conversations(config, on_build):
        length = _resumed_length(config) or max(length, _length(config, on_build))
    config = replace(config, train=replace(config.train, seq_len=length))
    if length != TrainConfig.seq_len:
        check(config)
    return config


def _has_conversations(config: RunConfig, on_build: Callable[[], None]) -> bool:
    data = config.data
    if not data.is_here or (data.source == STANDARD_LIBRARY and not data.mix):
        return False
    return any(corpus.index is not None for corpus in OpenTokens(data, config.train).corpora(on_build))


def with_possible_objective(config: RunConfig, on_build: Callable[[], None] = lambda: None) -> RunConfig:
    """Return the config with `next-token` if it cannot teach, and then without a lesson's sources. Raises DataError."""
    if config.train.teaches:
        config = lesson_rules().with_possible_objective(config, on_build)
    if config.train.teaches:
        return config
    train = replace(config.train, similar_questions=False)
    return replace(config, train=train, data=replace(config.data, ordinary=[], replay=""))


def _as_begun(config: RunConfig, on_build: Callable[[], None]) -> RunConfig:
    """Return the config without similar questions if it resumes a lesson that has begun without them."""
    site = config.site
    if not (config.train.similar_questions and site.trains):
        return config
    plain = replace(config, train=replace(config.train, similar_questions=False))
    if not (config.checkpoint.resume and site.starts_all):
        return config
    return plain if _resumed_length(with_possible_objective(plain, on_build)) else config


def _length(config: RunConfig, on_build: Callable[[], None]) -> int:
    """Return `train.seq_len=auto`: enough for the longest conversation, within the limits of the model and the run."""
    wanted = 2
    corpora = OpenTokens(config.data, config.train).corpora(on_build)
    if config.data.ordinary:  # a lesson's ordinary conversations may be cut
        first = len(config.data.sources())
        ordinary = slice(first, first + len(config.data.ordinary))
        wanted = min(TEXT_LENGTH, lesson_rules().ordinary_length(corpora[ordinary], packs=config.data.packing))
        del corpora[ordinary]
    for corpus in corpora:
        if corpus.index is None:  # a small text has to give enough samples to hold some out
            wanted = max(wanted, min(TEXT_LENGTH, max(16, corpus.record.tokens // 32)))
        else:
            wanted = max(wanted, int(corpus.index[:, 0].max()) - 1)  # the last token is only a label
    limit = min(longest_length(config), kind_of_run(config).max_auto_length)
    if not config.model.max_positions:
        limit = min(limit, MAX_LENGTH)
    wanted = min(wanted, limit)
    doubled = 2 * wanted + 1
    if config.train.teaches:
        return wanted
    if (
        config.data.packing
        and doubled <= min(limit, USUAL_LENGTH)
        and all(corpus.index is not None for corpus in corpora)
    ):
        # Conversations of about the same length share a row only if that holds two of them.
        return wanted if describe(config.data, replace(config.train, seq_len=wanted)).packed_rows else doubled
    return wanted


def longest_length(config: RunConfig) -> int:
    """Return the most that `train.seq_len` can be with the run's model."""
    model = config.model
    dense = model.generic.dense_tokens if model.generic and not model.is_pretrained else None
    return min(filter(None, (model.max_positions, model.sliding_window, dense, sys.maxsize)))


def _resumed_length(config: RunConfig) -> int:
    """Return the length of the checkpoints that the run resumes, if they are of the same tokens; else 0."""
    with contextlib.suppress(ValueError, KeyError):  # choosing the checkpoint says what is wrong with it
        if config.checkpoint.resume:
            manifest, _ = newest_good(Store.open(config.checkpoint.resume))
            train = with_saved_rows(manifest, config.train)
            data = replace(config.data, fingerprint=describe(config.data, train).fingerprint)
            return train.seq_len if has_same_training_samples(manifest, replace(config, data=data, train=train)) else 0
    return 0


def _counted(train: TrainConfig, description: DataDescription, begun: Progress) -> TrainConfig:
    """Return the settings with the numbers of steps and pairs for these data. `begun` is where the run resumes.

    `train.epochs` decides the steps if it is set, and otherwise `auto` does. A lesson brings its own number of steps. A
    preference pair takes two samples, hence the factors of 2.
    """
    if description.lesson is not None:
        steps = train.epochs * description.lesson.steps or max(description.lesson.least_steps, description.lesson.steps)
        return replace(
            train, steps=max(1, begun.steps_for(steps * train.num_microbatches * train.microbatch_size, train))
        )
    if train.auto_steps and not train.epochs:
        wanted = max(MIN_PASSES * description.samples, MIN_STEPS * train.num_microbatches * train.microbatch_size)
        train = replace(train, steps=max(1, begun.steps_for(wanted, train)))
    samples = (
        min(description.train_windows, 2 * train.pairs) if train.has_pairs and train.pairs else description.samples
    )
    if train.epochs:
        train = replace(train, steps=max(1, begun.steps_for(train.epochs * samples, train)))
    if not train.has_pairs:
        return train
    pairs = min(samples // 2, train.pairs or max(1, train.steps * train.pairs_per_step))
    held_out = min(description.validation_windows, train.validation_microbatches * train.microbatch_size) // 2
    return replace(train, pairs=pairs, held_out_pairs=held_out)


def _with_sizes_of_ticket(config: RunConfig) -> RunConfig:
    """Return the config with the open sizes taken from its ticket, if it has one: this site may have no data."""
    if not config.site.trains or (invitation := invitation_of(config)) is None:
        return config
    train = config.train
    invited = invitation.settings
    names = []
    has_free_length = config.data.lengthens_rows and (train.seq_len == TrainConfig.seq_len or config.checkpoint.resume)
    if train.auto_seq_len or (has_free_length and "train.seq_len" in invited):
        names.append("seq_len")
    if train.epochs or train.auto_steps:
        names.append("steps")
    if train.has_pairs:
        names += ["pairs", "held_out_pairs"]
    if missing := [name for name in names if f"train.{name}" not in invited]:
        raise ConfigError(
            f"The invitation in {config.site.folder} does not say train.{missing[0]}. Set it to a number."
        )
    sizes: dict[str, Any] = {name: int(invited[f"train.{name}"]) for name in names}
    has_similar_questions = train.similar_questions and bool(invited.get("train.similar_questions"))
    config = replace(config, train=replace(train, similar_questions=has_similar_questions, **sizes))
    if has_free_length:
        check(config)
    return config


def pair_lines(config: RunConfig) -> list[str]:
    """Return what a user should know before a preference-tuning run; nothing for another run."""
    train = config.train
    if not train.has_pairs:
        return []
    lines = [
        f"Preference tuning with beta {train.dpo_beta:g}. Before the first update, {train.scoring_length:,} more steps "
        f"let the reference score {train.pairs:,} pairs to train on and {train.held_out_pairs:,} to validate on."
    ]
    if train.validate_every and train.held_out_pairs < FEW_HELD_OUT:
        lines.append("The accuracy of so few pairs says little: raise train.validation_microbatches and data.holdout.")
    return lines
