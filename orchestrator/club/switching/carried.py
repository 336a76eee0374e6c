"""What a run has decided beyond its checkpoint goes on with the next cut, as it does after a rollback. Pure functions.

A lab says only when the run has decided each change of settings. The values come from the signer's own log.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from actors.steps.consensus.decision import Decision
from orchestrator.club.folder.settings import as_noticed
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.changes import SetSettings
from orchestrator.club.switching.rule import Saved
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.carried_over import after_skips
from sharding.plan.steering import MIX, Change


def with_steering(saved: Saved | None, decision: Decision | None, notice: Notice) -> Saved | None:
    """Return a checkpoint with what the present run has decided up to its newest decision."""
    if saved is None or decision is None:
        return saved
    decided_at = tuple(change.step + change.moved for change in decision.changes if change.signature)
    skips = {number: change for number, change in enumerate(decision.changes) if change.skipped}
    first_skipped: tuple[int, ...] = ()
    mix_starts: tuple[int, ...] = ()
    if skips or any(MIX in change.values for change in decision.changes):
        steering = as_noticed(RunConfig(), notice).steering.after(decision.changes)
        first_skipped = tuple(map(steering.first_skipped, skips))
        mixes = steering.history_at(decision.step).mixes[len(steering.history.mixes) :]
        mix_starts = tuple(first for first, _ in mixes)
    return replace(
        saved,
        changes=len(decided_at),
        decided_at=decided_at,
        skips=tuple((change.step + change.moved, change.skipped) for change in skips.values()),
        first_skipped=first_skipped,
        mix_starts=mix_starts,
        rollbacks=tuple(commit for _, commit in decision.rollbacks),
    )


def steered_start(config: RunConfig, agreed: Sequence[SetSettings], saved: Saved, sample: int) -> RunConfig:
    """Return a run's config with the settings and skips with which the next run begins. Raises ConfigError.

    Args:
        config: of the run that is closed.
        agreed: the changes that the log has for that run.
        saved: the checkpoint with which the next run begins.
        sample: the first one that its manifest has not trained on.
    """
    if saved.changes > len(agreed):
        raise ConfigError("this lab has yet to hear of a change of settings that the others have applied")
    commit = saved.commit
    decided = zip(agreed, saved.decided_at, strict=False)
    steering = config.steering.after(Change(commit, change.settings, moved=step - commit) for change, step in decided)
    skips = [*config.checkpoint.skips_before, *saved.skips]
    # Those that the checkpoint has passed stay, since the trustees may go back before them.
    skipped = zip(saved.first_skipped, saved.skips, strict=False)
    ranges = [*steering.history.skips, *((first, first + samples) for first, (_, samples) in skipped)]
    history = replace(steering.history_at(commit), skips=ranges)
    if saved.is_return and (samples := steering.ordered_skip(steering.changes[-1].values)):
        first = after_skips(sample, commit, history, config.checkpoint)
        history = replace(history, skips=[*ranges, (first, first + samples)])
        skips.append((commit, samples))
    # A mix keeps its first sample, so that each source goes on where it was. One that came later begins here.
    starts = (*(first for first, _ in steering.history.mixes), *saved.mix_starts)
    mixes = [(min(first, sample), mix) for first, (_, mix) in zip(starts, history.mixes, strict=True)]
    checkpoint = replace(
        config.checkpoint,
        resume_manifest=saved.manifest,
        is_restart=not saved.manifest,
        resumed_changes=replace(history, mixes=mixes).to_text(),
        resumed_skips=[number for skip in skips for number in skip],
    )
    return replace(config, layout=replace(config.layout, majority_cuts=True), checkpoint=checkpoint)
