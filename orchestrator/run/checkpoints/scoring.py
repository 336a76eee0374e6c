"""Whether a preference-tuning run that resumes has the reference's scores in its checkpoint, or computes them anew."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.run_events.base import RunEvent
from actors.run_events.driver import ReferenceChosen, ScoredPairsKept
from checkpoint.format.manifest import Manifest
from orchestrator.artifacts.saved.changed_settings import has_other_validation, is_same_corpus
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.calibration import saved_run


def with_scoring(config: RunConfig, manifest: Manifest, report_event: Callable[[RunEvent], None]) -> RunConfig:
    """Return the config with the steps that have scored before a checkpoint, and those that will after it.

    With the same pairs, the reference stays. With other pairs, or after a training run of another kind, the
    checkpoint's model becomes the reference. The config has its steps of calibration already. Raises ConfigError.
    """
    before = saved_run(manifest)
    commit = manifest.id.commit
    train = config.train
    earlier = before.codec_steps.scoring
    ranges = [range(one.start, min(one.stop, commit)) for one in earlier if one.start < commit]
    if train.has_pairs and config.site.trains:
        is_same = before.train.has_pairs and bool(earlier) and is_same_corpus(manifest, config)
        if not is_same and earlier and commit > earlier[-1].stop and not config.checkpoint.is_of_club:
            _check_same_validation(manifest, config)
        is_complete = is_same and earlier[-1].stop <= commit
        if is_complete or (is_same and _scored(before) == _scored(config)):
            if (train.pairs, train.held_out_pairs) != (before.train.pairs, before.train.held_out_pairs):
                report_event(ScoredPairsKept(before.train.pairs, before.train.held_out_pairs))
            ranges = list(earlier)
            train = replace(train, pairs=before.train.pairs, held_out_pairs=before.train.held_out_pairs)
        else:
            first = max([commit, *(step + 1 for step in config.codec_steps.calibrating)])
            ranges.append(range(first, first + train.scoring_length))
            report_event(ReferenceChosen(commit))
    bounds = [bound for one in ranges for bound in (one.start, one.stop)]
    return replace(config, train=replace(train, scoring_steps=bounds))


def _check_same_validation(manifest: Manifest, config: RunConfig) -> None:
    """Other held-out pairs would need a new reference, and the training would begin anew with it."""
    if has_other_validation(manifest, config):
        raise ConfigError(
            f"checkpoint.resume: {manifest.id.folder} no longer has the reference model, which would have to score "
            "another data.validation: go on with the validation that the run has had."
        )


def _scored(config: RunConfig) -> object:
    """Return what decides which step scores which pairs."""
    train = config.train
    return train.pairs, train.held_out_pairs, train.pairs_per_step, config.codec_steps.calibrating
