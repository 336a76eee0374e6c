"""Loads the config of a command. If it resumes, the checkpoint supplies the settings that the user does not name.

So a resume continues the same training without repeating its settings. Not all are inherited: those that describe the
earlier machine or cluster are dropped, and so are those that the model's files decide, or that the user's changes make
outdated.

Settings are flat mappings of dotted keys. `written` are those that the user has given in files and arguments, and
`stored` those of the checkpoint. `checkpoint.unset` lists the settings that a run has left to the driver's choice.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from orchestrator.artifacts.saved.changed_settings import unchangeable
from orchestrator.artifacts.saved.choice import choose_checkpoint
from orchestrator.artifacts.saved.places import has_hidden, with_places
from orchestrator.artifacts.saved.saved_settings import saved_values
from orchestrator.artifacts.saved.saved_tokenizer import stored_tokenizer
from orchestrator.config import new_architecture
from orchestrator.config.entry_changes import EntryChanges
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.given import Given, verbatim
from orchestrator.config.inherited import (
    BELONG_TO,
    INHERITED,
    MAX_POSITIONS,
    OF_A_MACHINE,
    as_written,
    last_names,
    plain_settings,
    without_outdated,
)
from orchestrator.config.loading import command_defaults, load, plain_values, written_settings
from orchestrator.config.pretrained import CHANGEABLE
from orchestrator.config.resolution import resolved_early
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.settings import config_fields
from orchestrator.config.started_model import CHOSEN
from orchestrator.config.unset import COMPUTE_TYPE, OF_THE_LAYOUT, WIRE_TYPE, unset_settings
from orchestrator.config.validation import typed
from orchestrator.config.written_values import written_paths
from orchestrator.data.config import PART
from orchestrator.migrations.model_values import left_to_model
from orchestrator.migrations.old_settings import OldSettings
from orchestrator.run.migrations.begun_trainings import former_defaults
from sharding.architecture import parse_architecture
from sharding.dropout_rates import dropout_rates
from sharding.plan.steering import SNAPSHOT_INTERVAL
from sharding.pretrained.config_source import is_config_path

OF_AN_OPEN_RUN = ("public.", "layout.reserved_stages", "layout.holders", "averaging.flowing")
"""The settings that are inherited only if the resumed run stays an open one."""
SOURCES = ("data.source", "data.mix")
FOLLOWED = ("codec.name", "optimizer.beta2", "averaging.outer_lr", "train.validate_every")
"""The settings whose defaults differ between releases. A reference run takes them from the run that it repeats."""
DECIDE_WHAT_LEARNS = ("model.lora_rank", "model.train_routers")
"""The settings that decide which weights are trained. Several other stored settings fit only their stored values."""
_CHOICE = ("checkpoint.resume", "checkpoint.url", "checkpoint.resume_commit", "checkpoint.resume_timeline")


def load_for(
    command: str,
    path: str | Sequence[str] | None,
    arguments: Sequence[str] = (),
    *,
    layers: Sequence[Mapping[str, Any]] = (),
    warn: Callable[[str], object] | None = None,
    offline: bool = False,
    follows: str = "",
) -> RunConfig:
    """Return the config of a command, given the sources of `load`. Raises ConfigError.

    `offline` reads no bucket. `follows` is the output folder of a run that the reference repeats.

    Later sources win: the command's defaults, the values of the `follows` run, the checkpoint's settings, and
    `written`. A command without `checkpoint.resume` is loaded a second time if it continues a training that an earlier
    release began with other defaults (`former_defaults`).
    """
    written = written_settings(path, arguments, layers)

    def loaded(warn: Callable[[str], object] | None, defaults: Given) -> RunConfig:
        config = load(path, arguments, layers=layers, warn=warn, defaults=defaults)
        unset = unset_settings(command, config, written)
        if "checkpoint.unset" in defaults:  # on a resume, only what the earlier run has left open stays open
            unset = [key for key in unset if key in defaults["checkpoint.unset"]]
        from_model = [key for key in _of_the_model(config) if key not in written and key not in defaults]
        return replace(config, checkpoint=replace(config.checkpoint, unset=unset, from_model=from_model))

    asked = typed(OldSettings().with_new_values(plain_values(written, _CHOICE))).checkpoint
    if offline and local_path(asked.resume or asked.url) is None:
        if asked.resume:
            (warn or sys.stderr.write)("tessera: warning: A dry run reads no settings from a bucket.\n")
        return loaded(warn=warn, defaults=command_defaults(command, written))
    inherited: Given = {}
    # Read the store to resume from, or else the run's own, since the first may have been deleted since the command's
    # first start. Errors are ignored here, because the run reports what is wrong with a store.
    for url in dict.fromkeys(filter(None, (asked.resume, asked.url) if asked.resume else ())):
        with contextlib.suppress(ValueError):
            manifest, _ = choose_checkpoint(Store.open(url), asked, frozenset())
            inherited = saved_values(manifest)
            if not any(extension.keeps_run_open(manifest, written) for extension in CONFIG_EXTENSIONS.all()):
                inherited = {key: value for key, value in inherited.items() if not key.startswith(OF_AN_OPEN_RUN)}
        if inherited:
            _check_what_learns(inherited, written, manifest.id.folder)
            inherited = _continued(with_places(inherited, url), written, url)
            break
    chosen = {key for key, value in inherited.items() if value != config_fields()[key].default}
    defaults = command_defaults(command, {*written, *chosen}) | verbatim(_followed(follows, written) | inherited)
    if asked.resume:
        defaults["checkpoint.named"] = sorted(written)
    config = loaded(warn=warn, defaults=defaults)
    if not asked.resume and command in ("train", "simulate") and (former := former_defaults(config, written)):
        return loaded(warn=lambda text: None, defaults=defaults | verbatim(former))
    return config


def _of_the_model(config: RunConfig) -> list[str]:
    """Return the settings that the model's config.json gives, unless the user does."""
    model = config.model
    if model.is_new_architecture:
        # Without a size in the file, the data of the first start decide.
        names = [name for name in new_architecture.CHANGEABLE if name != "vocab_size" or model.vocab_size]
        return [f"model.{name}" for name in (*names, "expert_balance")]
    if not model.is_pretrained:
        return []
    return [key for key in config_fields() if key.startswith((*CHANGEABLE, "model.expert_balance", MAX_POSITIONS))]


def _check_what_learns(stored: Given, written: Given, folder: str) -> None:
    """Raise ConfigError if the user has changed one of `DECIDE_WHAT_LEARNS`.

    Otherwise the error would be about an inherited setting that no longer fits, which the user has never set.
    """
    named = plain_values(written, DECIDE_WHAT_LEARNS)
    asked = plain_settings(typed(named))
    for key in named:
        if asked[key] != stored[key] and not stored["model.adapter_hash"]:  # an adapter has its own rank
            raise ConfigError(unchangeable(key, stored[key], asked[key], folder))


def _followed(folder: str, written: Given) -> Given:
    """Return the values that a run had for the settings whose defaults differ between releases."""
    if not folder:
        return {}
    names_codec = any(key.startswith("codec.") for key in written)
    keys = [key for key in FOLLOWED if not (names_codec and key == "codec.name")]
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):  # the reference says what the folder lacks
        sections = json.loads((Path(folder).expanduser() / "report.json").read_bytes())["config"]
        return {key: sections[key.partition(".")[0]][key.partition(".")[2]] for key in keys}
    return {}


def _continued(stored: Given, written: Given, url: str) -> Given:
    """Return the stored settings that a resume from this store takes over. Raises ConfigError if it lacks a file.

    It starts from the inheritable settings, drops those that are unusable, outdated or overridden, and adds the facts
    that go with the rest. A checkpoint hides the paths of its machine, so a setting that is still *hidden* at the end
    names a file that was not found here.
    """
    # The run may have had fewer stages for lack of nodes.
    stored = stored | {f"layout.{name}": value for name, value in stored["checkpoint.full_layout"].items()}
    kept = {key: value for key, value in as_written(stored).items() if key.startswith(INHERITED)}
    # Collect the keys, or prefixes of keys, that are not inherited after all.
    unusable = [*OF_A_MACHINE, *left_to_model(stored)]
    if stored.get("mesh.invitation_dir") or "mesh.invitation_dir" in written:  # each site has its own devices
        unusable.append("local.")
    if any(key in written and not isinstance(written[key], EntryChanges) for key in SOURCES):  # one replaces both
        unusable += SOURCES
    if str(stored.get("data.source")).startswith(PART):  # a live source has turned these off, and will again
        unusable += ["train.validate_every", "data.packing"]
    if stored.get("layout.auto_share"):
        unusable.append("layout.max_model_share")
    of_its_cluster = (*OF_THE_LAYOUT, SNAPSHOT_INTERVAL)
    unusable += [key for key in of_its_cluster if key in stored["checkpoint.unset"]]
    if "model.dtype" in written:
        unusable += [key for key in (COMPUTE_TYPE, WIRE_TYPE) if key in stored["checkpoint.unset"]]
    if stored.get("model.pretrained_hash"):  # its files decide the rest
        changeable = (*CHANGEABLE, *(f"model.{name}" for name in (*CHOSEN, "revision", "trained_tokens")))
        unusable += [key for key in kept if key.startswith("model.") and not key.startswith(changeable)]
    elif stored.get("model.architecture"):  # its config decides the rest
        changeable = tuple(f"model.{name}" for name in (*CHOSEN, *new_architecture.CHANGEABLE, "revision"))
        unusable += [key for key in kept if key.startswith("model.") and not key.startswith(changeable)]
        if not dropout_rates(parse_architecture(stored["model.architecture"]).config):  # an edit may add a rate
            unusable.append("model.dropout")
        if _takes_stored_config(written):
            kept["model.architecture"] = stored["model.architecture"]
    if stored.get("telemetry.wandb") == "disabled":  # but no checkpoint turns uploads on
        kept["telemetry.wandb"] = "disabled"
    changed = _changed(stored, written)
    inherited = without_outdated(
        {key: value for key, value in kept.items() if not key.startswith(tuple(unusable))}, changed
    )
    # A list stays, since the user may change single entries of it.
    inherited = {
        key: value for key, value in inherited.items() if key not in written or isinstance(written[key], EntryChanges)
    }
    # Some facts are inherited together with the setting that they belong to.
    if "train.steps" in inherited:
        inherited["train.learned_loss"] = stored["train.learned_loss"]
    if "train.seq_len" in inherited and changed.intersection(SOURCES):  # other conversations may be longer
        inherited["data.lengthens_rows"] = True
    if "data.field" in inherited:  # it is inherited, which is not the same as named
        inherited["data.has_named_field"] = stored["data.has_named_field"]
    # Use the checkpoint's copy of the tokenizer if its path is hidden, or if `bpe` would learn another vocabulary from
    # other data.
    tokenizer = inherited.get("data.tokenizer")
    if has_hidden(tokenizer) or (tokenizer == "bpe" and changed.intersection(SOURCES)):
        with contextlib.suppress(ValueError):
            inherited["data.tokenizer"] = stored_tokenizer(url, stored["data.tokenizer_hash"])
    for key, value in inherited.items():
        # The checkpoint replaces the model's original files, unless it has only LoRA's adapters.
        if has_hidden(value) and key != "model.config" and (key != "model.pretrained" or stored["model.lora_rank"]):
            raise ConfigError(
                f"checkpoint.resume: the checkpoint's run had {key}={value}, which was not found on this machine. "
                f"Set {key} to where that is now."
            )
    sources = {key: inherited[key] for key in SOURCES if key in inherited}
    has_files = any(local_path(place) is not None and "/" in place for place in written_paths(sources))
    inherited["checkpoint.unset"] = stored["checkpoint.unset"]
    return inherited | {"checkpoint.keeps_data": has_files and not any(key.startswith("data.") for key in written)}


def _takes_stored_config(written: Given) -> bool:
    """Whether the checkpoint's description replaces `model.config`, because the user names none or the file is gone."""
    named = str(plain_values(written, ["model.config"]).get("model.config") or "")
    return not named or (is_config_path(named) and not os.path.exists(os.path.expanduser(named)))


def _changed(stored: Given, written: Given) -> set[str]:
    """Return the keys that the user has given other values than the stored ones. A file may have moved."""
    plain = resolved_early({key: value for key, value in written.items() if not isinstance(value, EntryChanges)})
    plain = {key: value for key, value in plain.items() if key in BELONG_TO}
    asked = as_written(plain_settings(typed(plain)))
    before = as_written(stored)
    return {key for key in plain if last_names(asked.get(key)) != last_names(before.get(key))}
