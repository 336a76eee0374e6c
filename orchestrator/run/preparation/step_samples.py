"""Finds the samples that a step of a run or of a config trains on, for `tessera data`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from rich.console import Console

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.microbatches import FirstSample, Microbatches
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.sample_record import NAME, RecordedStart, recorded_starts
from orchestrator.run.preparation.resolve import resolve_data


@dataclass(frozen=True)
class StepRows:
    """The samples of a step, or of a validation."""

    configured: CorpusTokens | MixedTokens
    """The samples of the config's own sources, which also have the tokenizer."""
    source: Microbatches
    """The samples that the step reads: `configured`, with the changes that the run has made since its start."""
    microbatches: list[range]
    """The numbers of the samples in each microbatch."""


def step_rows(config: RunConfig, run: Path | None, step: int | None, console: Console) -> StepRows:
    """Return the samples of a step, counted from 1, or for None those of a validation. Raises ValueError.

    run: the output folder of a run with the config's data. Without it, the run is the one that the config would start.
    """
    if run is None:
        config = resolve_data(config, console)
        if config.checkpoint.resume:
            config = resolve_checkpoint(config, lambda event: None)
        start = RecordedStart.of(config)
    else:
        start = _start_with(run, step)
        # The run's own length of rows divides the corpus. Its checkpoints are not needed.
        train = replace(start.applied_to(config).train, auto_seq_len=False)
        config = resolve_data(replace(config, train=train), console)
        if config.data.fingerprint != start.fingerprint:
            raise ConfigError(
                f"--run {run} has trained on other data than {config.data.named}. Give the settings of that run."
            )
    config = start.applied_to(config)
    steering = start.steering(config)
    opener = OpenTokens(config.data, config.train, FirstSample(start.first_commit, start.first_sample, start.held_out))
    configured = opener()
    source = opener.steered(configured, steering) if steering else configured
    size = config.train.microbatch_size
    if step is None:
        first = 0
        count = config.train.validation_microbatches
    elif step <= start.first_commit:
        raise ConfigError(
            f"Step {step} is before this run, which resumes after step {start.first_commit}. Name the output folder of "
            "the earlier one with --run."
        )
    elif steering.codec_steps.prepares(step - 1):
        raise ConfigError(f"Step {step} trains on no samples: it calibrates the codec, or scores pairs.")
    else:
        first = steering.sample_at(step - 1)
        count = steering.at(step - 1).train.num_microbatches
    return StepRows(configured, source, [range(at, at + size) for at in range(first, first + count * size, size)])


def _start_with(run: Path, step: int | None) -> RecordedStart:
    """Return the record of the run's start, or restart, that has trained a step; the newest one for None."""
    starts = recorded_starts(run.parent if run.is_file() else run)
    if not starts:
        raise ConfigError(f"--run {run} must be the output folder of a run, which has the file {NAME}.")
    return next((start for start in reversed(starts) if step is None or start.first_commit < step), starts[0])
