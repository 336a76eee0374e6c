"""Reads the settings of an existing LoRA adapter that a run continues to train.

An adapter's files fix its rank, scale and target matrices, and name its base model. `loading.load` merges these into
the settings that the user has *given*, and warns of each given value that the adapter has replaced.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import replace

from actors.run_events.settings import SettingNotApplied
from orchestrator.config.given import (
    Given,
    has_reference,
    verbatim,
)
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.validation import typed
from sharding.plan.presets import adapted_matrices
from sharding.pretrained.adapters import Adapter, is_adapter_source
from sharding.pretrained.hub import PretrainedError, is_folder, model_file


def with_adapter(config: RunConfig, given: Given) -> Given:
    """Return the given settings with those of `model.adapter`, or of an adapter that `model.pretrained` names.

    The adapter's rank, scale and targets win, so that a shipped config can continue any adapter. Raises ConfigError.
    """
    model = config.model
    if model.pretrained_hash and model.max_positions:  # the settings of a run that has begun are complete
        return given
    source = model.adapter or (model.pretrained if is_adapter_source(model.pretrained) else "")
    if not source:
        return given
    try:
        adapter = Adapter(os.path.abspath(os.path.expanduser(source)) if is_folder(source) else source)
        from_adapter = {f"model.{name}": value for name, value in adapter.settings().items()}
        if model.pretrained in ("", source):
            from_adapter["model.pretrained"], from_adapter["model.revision"] = adapter.base()
        if "data.tokenizer" not in given and model_file(source, "", "tokenizer.json") is not None:
            from_adapter["data.tokenizer"] = source
    except PretrainedError as error:
        raise ConfigError(f"model.{'adapter' if model.adapter else 'pretrained'}: {error}") from None
    if tokens := sorted({*from_adapter.pop("model.trained_tokens"), *model.trained_tokens}):
        from_adapter["model.trained_tokens"] = tokens
    return {**given, **verbatim(from_adapter)}


def replaced_by_adapter(config: RunConfig, written: Given) -> Iterator[SettingNotApplied]:
    """Yield a warning for each LoRA setting that the user has written, but that the adapter has overridden."""
    model = config.model
    # Only a user who starts the training chooses these settings. With a ticket, they are the run's.
    if not model.adapter or not config.site.trains or config.mesh.has_ticket:
        return
    for name in ("lora_rank", "lora_alpha", "lora_targets"):
        key = f"model.{name}"
        if key not in written or has_reference(written[key]):
            continue
        asked = getattr(typed({key: written[key]}).model, name)
        is_same = asked == getattr(model, name)
        if name == "lora_targets":
            with contextlib.suppress(ValueError):  # the model has no such matrices
                is_same = adapted_matrices(replace(model, lora_targets=asked)) == adapted_matrices(model)
        if not is_same:
            yield SettingNotApplied.of(key, asked, "the adapter that the run continues has that", getattr(model, name))
