"""Finds the settings that the start of a run has replaced, because of its data, its model or its checkpoint.

Each gives a `SettingNotApplied` with the reason and the value that is used, so that no setting is changed silently.
`asked` is the config before the data have decided its sizes, and `config` the one after.
"""

from __future__ import annotations

from collections.abc import Iterator

from actors.run_events.settings import SettingNotApplied
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.samples.description import DataDescription
from orchestrator.environment.output.shareable import shareable
from sharding.train_config import TrainConfig


def replaced_settings(asked: RunConfig, config: RunConfig) -> Iterator[SettingNotApplied]:
    """Yield each given setting that `with_data_sizes` has changed, given its argument and its result."""
    before = asked.train
    train = config.train
    if asked.data.packing and not config.data.packing:
        yield SettingNotApplied.of("data.packing", True, _why_unpacked(config), False)
    if before.epochs and not before.auto_steps and before.steps not in (TrainConfig.steps, train.steps):
        yield SettingNotApplied.of("train.steps", before.steps, f"train.epochs={before.epochs:g} decides", train.steps)
    if before.has_pairs and before.pairs > train.pairs:
        yield SettingNotApplied.of("train.pairs", before.pairs, "the data have no more to train on", train.pairs)
    yield from dropped_from_lesson(asked, config)


def unused_with_data(config: RunConfig, found: DataDescription) -> Iterator[SettingNotApplied]:
    """Yield each given setting that has no effect, or less, with the data that were found."""
    data = config.data
    if data.packing and not found.packed_rows and found.conversations is None and found.lesson is None:
        yield SettingNotApplied.of("data.packing", True, "these data have no conversations that it could pack")
    parts = [part for _, _, part in found.parts] or [found]
    if data.join_rows and not any(part.has_given_ids and part.conversations is None for part in parts):
        yield SettingNotApplied.of("data.join_rows", True, "it is for rows of input_ids whose labels leave nothing out")
    if data.tokenizer == "bpe" and data.vocab_size != DataConfig.vocab_size and found.vocab_size < data.vocab_size:
        yield SettingNotApplied.of("data.vocab_size", data.vocab_size, "the corpus gives no more", found.vocab_size)


def _why_unpacked(config: RunConfig) -> str:
    model = config.model
    if config.train.has_pairs:
        return "the pairs of train.objective=dpo are never packed"
    if model.can_pack:
        return "the run that it resumes has not packed these data"
    layers = "the layers of this architecture" if model.generic else f"the custom block {model.block!r}"
    return f"{layers} cannot keep the conversations of one row apart. So a step trains on fewer of them"


def dropped_from_lesson(asked: RunConfig, config: RunConfig) -> Iterator[SettingNotApplied]:
    """Yield each given setting of `train.objective=teach` that the run does without."""
    train = config.train
    if asked.train.teaches and not train.teaches:  # `objective_lines` speaks for all of them
        return
    if not train.teaches:
        reason = "it needs train.objective=teach"
    elif train.microbatch_size % 2:
        reason = f"it needs an even train.microbatch_size, and that is {train.microbatch_size}"
    elif not config.data.ordinary:
        reason = "it needs data.ordinary"
    else:
        reason = "this lesson has begun without it"
    if asked.data.ordinary and not config.data.ordinary:
        yield SettingNotApplied.of("data.ordinary", shareable(asked.data.ordinary), reason, [])
    if asked.data.replay and not config.data.replay:
        yield SettingNotApplied.of("data.replay", shareable(asked.data.replay), reason)
    if asked.train.similar_questions and not train.similar_questions:
        yield SettingNotApplied.of("train.similar_questions", True, reason, False)
