"""Recognises the checkpoints that earlier starts of the same command have written, by the settings in them.

Repeating a command should continue its training, but each start may have another run id. So `store_choice.py` and
`resume.py` compare the data and settings in a checkpoint's manifest with the command's. Settings that do not change
what is trained, or that a start derives by itself, are ignored.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from checkpoint.catalog import CheckpointState, catalog
from checkpoint.format.errors import NoCheckpointError
from checkpoint.format.manifest import Manifest
from checkpoint.storage.store import Store
from checkpoint.storage.urls import canonical_url
from orchestrator.artifacts.saved.choice import choose_checkpoint
from orchestrator.artifacts.saved.saved_data import is_same_corpus, validation_of
from orchestrator.artifacts.saved.saved_settings import saved_settings, saved_values
from orchestrator.config.loading import MEASURED_SETTINGS, as_dict
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.shareable import shareable
from orchestrator.migrations.model_values import left_to_model
from sharding.architecture import parse_architecture

SECTIONS = ("model", "optimizer", "train", "codec", "averaging")
"""The sections that decide what is trained. The layout does not: a scheduler changes it with the number of nodes."""
DERIVED = (
    *MEASURED_SETTINGS,
    *("model.max_positions", "model.trained_tokens", "codec.calibration_steps"),
    *("train.scoring_steps", "train.pairs", "train.held_out_pairs", "train.earlier_rows"),
    *("train.earlier_validation", "optimizer.schedule_table"),
    *("optimizer.description", "averaging.outer_description", "optimizer.tables"),  # a later release finds out more
)
"""The launcher sets these, partly from the resumed checkpoint, so they differ between starts of one command."""
PLACES_OF_WEIGHTS = ("model.pretrained", "model.revision", "model.adapter", "model.config")
SHAPE = ("block", "family", "hidden_size", "num_layers", "num_heads", "num_kv_heads", "intermediate_size", "lora_rank")


def differences(manifest: Manifest, config: RunConfig) -> list[str]:
    """Return how a checkpoint's run differed from this one, each as `section.key=value` or as "other data"."""
    changed = _changed(manifest, config, (*SECTIONS, "layout"))
    descriptions = [
        "another architecture" if name == "model.architecture" else f"{name}={value}" for name, value in changed.items()
    ]
    return descriptions if is_same_corpus(manifest, config) else ["other data", *descriptions]


def is_same_training(manifest: Manifest, config: RunConfig, but: Collection[str] = ()) -> bool:
    """Whether a checkpoint has the run's data and settings, with any layout. `but` names settings that may differ."""
    return is_same_corpus(manifest, config) and not _changed(manifest, config, SECTIONS).keys() - but


def has_same_shape(manifest: Manifest, config: RunConfig) -> bool:
    """Whether the parameters of a checkpoint fit the run's model."""
    return not _changed(manifest, config, ("model",)).keys() & {f"model.{key}" for key in (*SHAPE, "pretrained_hash")}


def _changed(manifest: Manifest, config: RunConfig, sections: Collection[str]) -> dict[str, object]:
    """Return the checkpoint's value of each setting in `sections` that differs from this run's."""
    before = shareable(saved_settings(manifest))
    current = shareable(as_dict(config))
    for settings in filter(None, (before, current)):  # a resume may have raised or lowered it, to keep the samples
        settings["train"]["validation_microbatches"] = validation_of(settings["train"]).validation_choice[0]
    # A resumed run takes over what its first start has chosen for the same command.
    ignored = {*DERIVED, *set(config.checkpoint.unset).intersection(before.get("checkpoint", {}).get("unset", ()))}
    if config.model.pretrained_hash or config.model.is_new_architecture:  # the same files may be anywhere
        ignored.update(PLACES_OF_WEIGHTS)
    if _has_same_architecture(before.get("model", {}).get("architecture"), config.model.architecture):
        ignored.add("model.architecture")
        if before["checkpoint"]["from_model"] is None:  # its release has read the same config.json otherwise
            ignored.update(set(left_to_model(saved_values(manifest))).intersection(config.checkpoint.from_model or ()))
    return {
        f"{section}.{key}": value
        for section in sections
        for key, value in before.get(section, {}).items()
        if current[section].get(key, value) != value and f"{section}.{key}" not in ignored
    }


def _has_same_architecture(saved: str | None, current: str) -> bool:
    if not (saved and current):
        return False
    return parse_architecture(saved).identity == parse_architecture(current).identity


def own_checkpoint(config: RunConfig) -> Manifest | None:
    """For a run that resumes from one store and saves to another, return the newest checkpoint that it has saved."""
    settings = config.checkpoint
    try:
        entries = catalog(Store.open(settings.url))
        saved = [
            entry.manifest for entry in entries if entry.state is CheckpointState.GOOD and entry.manifest is not None
        ]
        if not saved or not saved_settings(saved[0]) or not is_same_training(saved[0], config):
            return None
        source = None
        with contextlib.suppress(NoCheckpointError):  # it may have been deleted since the first start
            source, _ = choose_checkpoint(Store.open(settings.resume), settings, frozenset())
    except ValueError:  # choosing the checkpoint, or claiming the store, says what is wrong
        return None
    return saved[0] if _has_begun_so(saved, source, config) else None


def _has_begun_so(saved: list[Manifest], source: Manifest | None, config: RunConfig) -> bool:
    """Return whether a store's checkpoints descend from the start that this command asks for.

    `saved` are the manifests in `checkpoint.url`, newest first. `source` is the checkpoint that the command would
    resume from, if it still exists. The user may have copied the source's store to `checkpoint.url`, so finding
    `source` among `saved` does not yet show that this command has run.
    """
    settings = config.checkpoint
    newest = saved[0]
    if newest == source:  # a fresh copy
        return False
    if source in saved and settings.resume_commit is None and not settings.skip_steps:  # a copy that has gone on
        return True
    for manifest in saved:
        if manifest == source:  # the copy has gone on from there, but the command asks to go back
            return False
        start = saved_settings(manifest).get("checkpoint", {})
        if start.get("resume") != start.get("url") or start.get("resume_commit") is None:  # it did not just continue
            return (
                _name(start.get("resume", "")) == _name(settings.resume)
                and settings.resume_commit in (None, start.get("resume_commit"))
                and settings.resume_timeline in (None, start.get("resume_timeline"))
                and settings.skip_steps == start.get("skip_steps", 0)
            )
    # The first start's checkpoints are deleted. The rest is the run's own, unless it is an old copy of the source.
    if source is None or not is_same_training(source, config):
        return True
    is_written_here = _name(saved_settings(newest)["checkpoint"]["url"]) != _name(settings.resume)
    return is_written_here or newest.id.timeline > source.id.timeline


def _name(url: str) -> str:
    """Return the last name of a folder, which is all that manifests keep of a path."""
    return canonical_url(url).rpartition("/")[2]
