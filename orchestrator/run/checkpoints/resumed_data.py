"""Reads what a resumed run's checkpoint says about its data, while the config is still being resolved.

The data are opened before the checkpoint is finally chosen, but how they are tokenized and split depends on that
checkpoint. So these functions take an early look at it. They ignore an unusable store or checkpoint, which
`resolve_checkpoint` reports later. A *fingerprint* is the hash that identifies the data, and a *row* is one training
sequence.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise

from orchestrator.artifacts.saved.places import has_hidden, with_places
from orchestrator.artifacts.saved.saved_data import has_same_training_samples, next_sample, samples_per_step
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.invitation import ticket_settings
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.samples.steered import sources_of
from orchestrator.run.checkpoints.carried_over import (
    saved_run,
    with_earlier_holdout,
    with_earlier_validation,
    with_rows_of,
)
from orchestrator.run.checkpoints.resume import chosen_checkpoint
from sharding.train_config import TrainConfig


@dataclass(frozen=True)
class Progress:
    """How far the training had come before this run began."""

    updates: int = 0
    """The number of updates before the run's checkpoint. `train.steps` includes them."""
    samples: int = 0
    """The number of samples of the run's present data that were used before. With new data there are none."""

    def samples_after(self, train: TrainConfig) -> int:
        """Return how many samples of the present data the training will have used at its end."""
        return self.samples + max(0, train.steps - self.updates) * train.num_microbatches * train.microbatch_size

    def steps_for(self, samples: float, train: TrainConfig) -> int:
        """Return the smallest `train.steps` with which the training uses this many samples."""
        batch = train.num_microbatches * train.microbatch_size
        return self.updates + math.ceil(round((samples - self.samples) / batch, 9))


def earlier_progress(config: RunConfig, fingerprint: str) -> Progress:
    """Return the progress up to the checkpoint, supposing that the run's data have this fingerprint."""
    if not (config.checkpoint.resume and config.site.chooses_start):
        return Progress()
    try:
        manifest, _ = chosen_checkpoint(config, frozenset())
        updates = saved_run(manifest).codec_steps.updates_before(manifest.id.commit)
    except ValueError, KeyError:  # the store may be new; otherwise, choosing the checkpoint says what is wrong
        return Progress()
    skipped = config.checkpoint.skip_steps * samples_per_step(vars(config.train))
    # Earlier runs may have had shorter rows. Count the tokens at each length, and convert them to today's rows.
    ends = (0, *config.train.lengthened_at, next_sample(manifest, _with_fingerprint(config, fingerprint)) + skipped)
    tokens = sum(
        length * (end - begin) for length, (begin, end) in zip(config.train.row_lengths, pairwise(ends), strict=True)
    )
    return Progress(updates, tokens // config.train.seq_len)


def earlier_data(config: RunConfig) -> tuple[str, list[str]]:
    """Return the fingerprint and `data.left_out` of the checkpoint that a run resumes; both empty without one."""
    if config.checkpoint.resume and config.site.chooses_start:
        with contextlib.suppress(ValueError, KeyError):  # choosing the checkpoint says what is wrong
            manifest, _ = chosen_checkpoint(config, frozenset())
            saved = saved_settings(manifest)
            stored = {f"{part}.{name}": value for part in ("model", "data") for name, value in saved[part].items()}
            names = with_places(stored, config.checkpoint.resume)["data.left_out"]
            return str(manifest.data_position["fingerprint"]), [name for name in names if not has_hidden(name)]
    return "", []


def with_earlier_rows(config: RunConfig, fingerprint: str = "") -> RunConfig:
    """Return the config with `train.earlier_rows` if this resume, or one before it, lengthens the rows.

    With a `fingerprint`, only if that is the checkpoint's. Otherwise the caller asks `continues_rows`.
    """
    train = config.train
    if not (config.checkpoint.resume and config.site.chooses_start) or train.auto_seq_len:
        return config
    with contextlib.suppress(ValueError, KeyError):  # choosing the checkpoint says what is wrong
        manifest, _ = chosen_checkpoint(config, frozenset())
        longer = with_rows_of(manifest, config)
        if has_same_training_samples(manifest, _with_fingerprint(longer, fingerprint)):
            return longer
    return config


def with_earlier_split(config: RunConfig, on_build: Callable[[], None]) -> RunConfig:
    """Return the config with `data.earlier_holdout` if this resume, or one before it, adds `data.validation`.

    Invited sites take it from their invitation: all must begin alike, and one without the corpus cannot compare it.
    Raises ConfigError if the invitation would make the run begin its corpus again.
    """
    site = config.site
    holdout = ticket_settings(config).get("data.earlier_holdout")
    if holdout:
        return dataclasses.replace(config, data=dataclasses.replace(config.data, earlier_holdout=holdout))
    data = config.data
    is_asked = config.checkpoint.resume and data.validation and data.is_here and not data.fingerprint
    may_choose = site.starts_all or holdout is not None
    if not (is_asked and may_choose and site.trains and site.chooses_start):
        return config
    resumed = config
    with contextlib.suppress(ValueError, KeyError):  # reading the data, or choosing the checkpoint, says why
        resumed = with_earlier_holdout(config, chosen_checkpoint(config, frozenset())[0], on_build)
    if site.is_invited and resumed.data.earlier_holdout:
        raise ConfigError(
            "This invitation was written without checkpoint.resume, so with its data.validation the run would begin "
            "its corpus again: run `tessera invite` with checkpoint.resume."
        )
    return resumed


def validated_as(config: RunConfig, fingerprint: str) -> RunConfig:
    """Return the config with the validation that the run will have, if its data have this fingerprint."""
    if config.checkpoint.resume and config.site.chooses_start:
        with contextlib.suppress(ValueError, KeyError):  # choosing the checkpoint says what is wrong
            manifest, _ = chosen_checkpoint(config, frozenset())
            train = with_earlier_validation(_with_fingerprint(config, fingerprint), manifest).train
            return dataclasses.replace(config, train=train)
    return config


def _with_fingerprint(config: RunConfig, fingerprint: str) -> RunConfig:
    return dataclasses.replace(config, data=dataclasses.replace(config.data, fingerprint=fingerprint))


def continues_rows(config: RunConfig, data: DataConfig, on_build: Callable[[], None]) -> bool:
    """Return whether these data are the checkpoint's plain text, so that longer rows can continue it.

    Conversations do not qualify, since they were cut to the earlier length. Raises DataError.
    """
    tokens = OpenTokens(data, config.train).open(on_build)
    named = dataclasses.replace(config, data=dataclasses.replace(data, fingerprint=tokens.fingerprint))
    has_text = any(source.every_token_counts for _, source in sources_of(tokens))
    return has_text and has_same_training_samples(chosen_checkpoint(config, frozenset())[0], named)
