"""What a resumed run keeps of the changes that `tessera set` has made before its checkpoint."""

from __future__ import annotations

from checkpoint.config import CheckpointConfig
from checkpoint.format.manifest import CHANGES, Manifest
from orchestrator.artifacts.saved.changed_settings import has_same_training_samples, saved_settings
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.plan.steering import DECAY_START, LAST_STEP, History


def resumed_changes(manifest: Manifest, config: RunConfig) -> History:
    """Return the changes that stay. Raises ConfigError.

    The same command continues the steered run. A setting that the user has edited since then has its new value.
    Labs that go on with another cut have signed their changes, which include those after the checkpoint.
    """
    if config.layout.majority_cuts and config.checkpoint.club and config.checkpoint.resume_manifest == manifest.digest:
        return History.from_text(config.checkpoint.resumed_changes)
    try:
        history = History.from_text(str(manifest.data_position.get(CHANGES, "")))
    except ValueError as error:
        raise ConfigError(f"checkpoint.resume: checkpoint {manifest.id.folder} is damaged: {error}.") from None
    saved = saved_settings(manifest) if history else {}
    values = {}
    for key, value in history.values.items():
        section, _, name = key.partition(".")
        now = getattr(getattr(config, section), name)
        if saved.get(section, {}).get(name, now) == now:
            values[key] = value
    if history and saved.get("optimizer", {}).get("schedule_start", 0) != config.optimizer.schedule_start:
        values.pop(LAST_STEP, None)  # a new schedule has its own end, also if that equals the one before the change
    if values.get("optimizer.schedule", config.optimizer.schedule) != "wsd":
        values.pop(DECAY_START, None)
    if not has_same_training_samples(manifest, config):
        return History(values)
    return History(values, history.mixes, history.skips)


def after_skips(sample: int, commit: int, history: History, settings: CheckpointConfig) -> int:
    """Return the first sample of a resumed run, given that of its manifest, which has no skip at its own commit."""
    if not history.skips:  # switches that an earlier release has signed name only steps
        return sample + sum(samples for step, samples in settings.skips_before if step >= commit)
    for first, stop in sorted(history.skips):
        if first <= sample < stop:
            sample = stop
    return sample
