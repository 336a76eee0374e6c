"""Lets a repeated command continue a training that an earlier release of Tessera has begun.

A command recognises its unfinished training by the settings and by the *fingerprint*, a hash of the data. An upgrade
may change defaults, or how data are read, and the command would then begin again. So these functions look for such
checkpoints, and return the *former* defaults or the fingerprint with which they match.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from checkpoint.catalog import newest_good
from checkpoint.format.manifest import Manifest
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.choice import MODELS
from orchestrator.artifacts.saved.saved_settings import saved_settings, saved_values
from orchestrator.config.given import Given
from orchestrator.config.inherited import (
    INHERITED,
    OF_A_MACHINE,
    OF_THE_TRAINING,
    as_written,
    differences,
    last_names,
    plain_settings,
    with_codec_name,
)
from orchestrator.config.run_config import RunConfig
from orchestrator.data.migrations.readings import as_read_earlier, was_joined
from orchestrator.data.samples.source import OpenTokens
from orchestrator.environment.output.shareable import shareable
from orchestrator.migrations.model_values import left_to_model
from orchestrator.migrations.stored_settings import omitted
from orchestrator.run.checkpoints.resume import chosen_checkpoint

_FOUND_AT_START = ("model.vocab_size", "model.separator_id", "model.trained_tokens", "model.revision", "data.splits")
_FORMER = "checkpoint.has_former_defaults"


def former_defaults(config: RunConfig, written: Given) -> Given:
    """Return the defaults with which an earlier release has begun this command's training, if that is unfinished.

    `written` has the user's own settings. A checkpoint matches if former defaults explain all its differences in what
    is trained.
    """
    if not (config.site.starts_all and config.site.trains):
        return {}
    for manifest, stored in _former_checkpoints(config):
        with contextlib.suppress(ValueError, LookupError):  # what cannot be read cannot be continued
            current = as_written(plain_settings(config))
            ignored = (*_FOUND_AT_START, *OF_A_MACHINE, *(set(left_to_model(stored)) - written.keys()))
            differing = {
                key: value
                for key, value in differences(stored, config).items()
                if key.startswith(INHERITED) and not key.startswith(ignored)
                if last_names(value) != last_names(shareable(current[key])) and current[key] != "auto" != value
            }
            # A difference comes from a default if the user has not written the setting, and the stored value is the
            # old default or belongs to the codec.
            former = {
                key: value
                for key, value in differing.items()
                if key not in written and (value == omitted()[key] or key.startswith("codec."))
            }
            # Today the data decide these sizes unless the user names them, but they used to have fixed defaults.
            sizes = ["train.seq_len"] if "train.epochs" in written else ["train.seq_len", "train.steps"]
            former |= {key: stored[key] for key in sizes if key not in written and stored[key] == omitted()[key]}
            if not stored[_FORMER]:  # since 0.13.0, only this default has changed
                former = {key: value for key, value in former.items() if key == "model.dropout"}
                if not former:
                    continue
            is_same = not any(key.startswith(OF_THE_TRAINING) for key in differing.keys() - former.keys())
            if is_same and manifest.id.commit < stored["train.steps"]:
                return with_codec_name(former, stored) | {
                    _FORMER: True,
                    "layout.auto_share": stored["layout.auto_share"],
                }
    return {}


def _former_checkpoints(config: RunConfig) -> Iterator[tuple[Manifest, Given]]:
    """Yield those of `_checkpoints` that have the defaults of an earlier release."""
    for manifest, stored in _checkpoints(config):
        if stored.get(_FORMER) or stored.get("checkpoint.from_model") is None:  # 0.13.0 did not record that
            yield manifest, stored


def _checkpoints(config: RunConfig) -> Iterator[tuple[Manifest, Given]]:
    """Yield the newest checkpoint, with its settings, of each training in the config's stores."""
    folders = (Path(config.telemetry.output).expanduser() / MODELS).glob("*/")
    urls = [config.checkpoint.url] if config.checkpoint.url else sorted(map(str, folders))
    for url in urls:
        with contextlib.suppress(ValueError, LookupError):  # what cannot be read cannot be continued
            manifest, _ = newest_good(Store.open(url))
            if (stored := saved_values(manifest)) and not manifest.ends_early:
                yield manifest, stored


def with_former_data(config: RunConfig, has_its_fingerprint: Callable[[RunConfig], bool]) -> RunConfig:
    """Let a repeated command read its data as an earlier release has, if that has left this training unfinished.

    The candidates are trainings with former defaults, or else unfinished ones that packed their data and left
    `data.join_rows` unset. The first whose fingerprint today's data can reproduce is taken.
    """
    if config.checkpoint.resume or config.data.fingerprint:
        return config
    if config.checkpoint.has_former_defaults:
        trainings = [stored for _, stored in _former_checkpoints(config)]
    elif config.site.starts_all and config.site.trains and was_joined(config.data):
        unfinished = (stored for manifest, stored in _checkpoints(config) if manifest.id.commit < stored["train.steps"])
        trainings = [stored for stored in unfinished if stored["data.packing"] and stored["data.join_rows"] is None]
    else:
        return config
    for stored in trainings:
        data = replace(
            config.data, fingerprint=stored["data.fingerprint"], tokenizer_hash=stored["data.tokenizer_hash"]
        )
        if has_its_fingerprint(begun := replace(config, data=data)):
            return begun
    return config


def begun_on_texts(config: RunConfig) -> Iterator[str]:
    """Yield the fingerprint of each unfinished training that this command may have begun on the text of its rows.

    Earlier releases read the text even of rows whose token ids have masks.
    """
    if config.checkpoint.resume or not config.site.starts_all:
        return
    for manifest, stored in _checkpoints(config):
        is_on_text = stored["data.field"] == config.data.field and not stored["data.has_named_field"]
        is_same = differences(stored, config).keys().isdisjoint(("optimizer.lr", "train.seed"))
        if is_on_text and is_same and manifest.id.commit < stored["train.steps"]:
            yield stored["data.fingerprint"]


def earlier_ids_fingerprint(config: RunConfig, on_build: Callable[[], None]) -> str:
    """Return the checkpoint's fingerprint if its run has begun with a release that read or hashed its data otherwise.

    With that as `data.fingerprint`, every participant opens the data in the same way. Otherwise the result is empty.
    """
    data = config.data
    if not (config.site.chooses_start and config.site.trains):
        return ""
    if data.tokenizer in ("bytes", "bpe") and not was_joined(data):
        return ""
    with contextlib.suppress(ValueError, KeyError):  # choosing the checkpoint says what is wrong
        manifest, _ = chosen_checkpoint(config, frozenset())
        saved = str(manifest.data_position["fingerprint"])
        train = config.train
        if train.auto_seq_len:
            train = replace(train, seq_len=saved_settings(manifest)["train"]["seq_len"])
        if as_read_earlier(data, train, saved, partial(OpenTokens(data, train).read_as, on_build)) is not None:
            return saved
    return ""
