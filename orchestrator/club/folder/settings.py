"""The config of a host: its defaults, what a repeated command may change, and what a notice decides."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from actors.participant.storage.state_dir import KEPT
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.hashing import digest
from checkpoint.kept import mark_kept
from checkpoint.storage.run_claims import check_writable
from checkpoint.storage.store import Store
from orchestrator.club.folder.host_record import DEFAULT_ID, Training
from orchestrator.club.folder.state_disk import make_kept_folder
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import pinned_checkpoints
from orchestrator.club.trustees.choice import check_hosted_trustees
from orchestrator.config.decided import is_decided
from orchestrator.config.given import verbatim
from orchestrator.config.loading import MEASURED_SETTINGS, as_dict
from orchestrator.config.pretrained import with_known_splits
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.validation import validated
from orchestrator.data.config import NO_CORPUS
from orchestrator.inference.evaluation.scheduled import check_tasks
from orchestrator.migrations.stored_settings import completed, omitted
from orchestrator.run.participants.run_settings import flat, may_share, shared_meaning
from sharding.local_config import TRAINING_SPLITS
from sharding.plan.steering import GO_BACK, MIX, STEERABLE
from sharding.pretrained.transformers_version import requirement

FIXED = (
    "model.",
    "layout.",
    "checkpoint.url",
    "checkpoint.trustees",
    "checkpoint.threshold",
    "checkpoint.keepers",
    "checkpoint.admission",
)
"""The settings that all versions share. With others, the parameters would not fit, or people would get other layers."""
DEFAULTS = {
    "run_id": DEFAULT_ID,
    "mesh.hosted": True,
    "mesh.profile": "wan",
    "layout.stages": 1,  # stands for "as the planner chooses"
    "layout.replicas": 1,
    "train.on_stage_lost": "rollback",
}
"""The defaults of `tessera host`, where they differ from those of other commands."""
KEEPERS = 2


def check_hostable(config: RunConfig) -> None:
    """Raise ConfigError for a setting that has no meaning in a club."""
    unusable = {
        "mesh.invitation_dir": (config.mesh.invitation_dir, "members come with tickets"),
        "checkpoint.resume": (
            config.checkpoint.resume,
            "the same command continues a club's training run, --continue trains its next version, and "
            "model.pretrained begins a club with an exported model",
        ),
        "serve.only": (config.serve.only, "the model is served when its training has ended"),
        "data.source=none": (config.data.source == NO_CORPUS, "the host needs the text"),
    }
    for key, (is_set, why) in unusable.items():
        if is_set:
            raise ConfigError(f"`tessera host` does not take {key}: {why}.")
    if config.telemetry.eval_tasks:
        check_tasks(config)


def check_new_store(config: RunConfig) -> None:
    """Raise ValueError if the trustees or the store cannot serve a new club, before anybody has come."""
    check_hosted_trustees(config.checkpoint)
    store = Store.open(config.checkpoint.url)
    check_writable(store, config.run_id)
    if checkpoint_ids(store):
        raise ConfigError(
            f"{config.checkpoint.url} has the checkpoints of another training run. Choose an empty folder."
        )


def kept_url(folder: Path) -> str:
    """Return the folder in which a site keeps checkpoints, after making it. Raises OSError, StoreError."""
    make_kept_folder(folder)
    mark_kept(Store.open(str(folder / KEPT)))
    return str(folder / KEPT)


def with_own_store(config: RunConfig, folder: Path) -> RunConfig:
    """Return the host's config with checkpoints on the members' disks, unless it names a store."""
    settings = config.checkpoint
    if not settings.url:
        settings = replace(settings, url=kept_url(folder), keepers=settings.keepers or KEEPERS)
    return replace(config, checkpoint=settings)


def asked_settings(config: RunConfig) -> dict[str, Any]:
    """Return the settings of a config that cannot change once its training run has begun."""
    found = {key: value for key, value in flat(as_dict(config)) if _is_asked(key)}
    plain: dict[str, Any] = json.loads(json.dumps(found | {"checkpoint.url": config.checkpoint.url}))
    return plain


def _is_asked(key: str) -> bool:
    return is_decided(key) and key not in MEASURED_SETTINGS


def is_in_recipe(key: str, value: Any) -> bool:
    """Whether a setting that a host has chosen goes to her successor. Her data and her machine's settings do not."""
    is_of_club = key.startswith(
        ("checkpoint.trustees", "checkpoint.threshold", "checkpoint.admission")
    )  # the log has them
    is_shared = is_decided(key) or key in ("data.ordinary", "data.packing")
    return is_shared and may_share(key, value) and not is_of_club


def settings_hash(asked: Mapping[str, Any]) -> str:
    """Return `Version.settings`. Equal settings have one hash in all releases."""
    own = {key: value for key, value in asked.items() if value != omitted().get(key)}
    # club.yaml sets it, but stored hashes do not cover it, and a repeated command has to match them.
    own.pop("train.similar_questions", None)
    return digest(json.dumps(own, sort_keys=True).encode())[:16]


def first_settings(training: Training) -> dict[str, Any]:
    """Return the `asked_settings` of the club's first training run, also those that its release did not know."""
    return completed(training.asked, _is_asked) if training.asked else {}


def changed_settings(training: Training, asked: Mapping[str, Any]) -> list[str]:
    """Return the keys of the `asked_settings` that differ from those of the club's first training run."""
    return [key for key, value in first_settings(training).items() if asked.get(key, value) != value]


def check_unchanged(training: Training, asked: Mapping[str, Any]) -> None:
    """Raise ConfigError if a repeated command asks for another training run than the one that has begun."""
    changed = [key for key in changed_settings(training, asked) if key in training.asked]
    if "model.transformers_version" in changed and (version := training.asked["model.transformers_version"]):
        raise ConfigError(
            f"The training {training.run_id} has begun with a model in transformers {version}: to go on, keep that "
            f"model and run `pip install '{requirement(version)}'`."
        )
    if "model.architecture" in changed:
        raise ConfigError(
            f"The training {training.run_id} has begun with another model, or another config.json of it: set "
            "model.pretrained and model.implementation back to go on, or choose another run_id for a new training run."
        )
    if GO_BACK in changed:
        raise ConfigError(
            f"A club goes back to a checkpoint only on its trustees' word. Leave {GO_BACK} out here, and ask them "
            f"with `{_set_line(training, GO_BACK, asked)}`."
        )
    if changed:
        key = min(changed, key=lambda one: one.startswith("optimizer."))  # some of those follow from others
        begun = training.asked[key]
        if key in ("train.steps", "train.auto_steps") and training.asked.get("train.auto_steps"):
            key = "train.steps"
            begun = "auto"
        steered = ""
        if key in STEERABLE and key != MIX and asked[key] is not None:
            steered = f" `{_set_line(training, key, asked)}` changes it while the run trains."
        later = "Once it has ended, --continue trains its next version with other settings."
        if key.startswith(FIXED):
            later = "All its versions share this setting, so another value needs a new club with another run_id."
        raise ConfigError(
            f"The training {training.run_id} has begun with {key}={begun}, and now the config has "
            f"{asked[key] if asked[key] != '' else 'none'}: set it back to go on.{steered} {later}"
        )


def _set_line(training: Training, key: str, asked: Mapping[str, Any]) -> str:
    return shlex.join(["tessera", "set", training.run_id, f"{key}={asked[key]}"])


def as_noticed(config: RunConfig, notice: Notice) -> RunConfig:
    """Return the host's config with all that a notice decides. Raises ConfigError."""
    given = {key: value for key, value in flat(as_dict(config)) if not is_decided(key)}
    given |= {key: value for key, value in shared_meaning(notice.settings).items() if is_decided(key)}
    given = with_noticed_sources(given, notice) | {"data.fingerprint": notice.data.fingerprint}
    if notice.serves:
        given |= {"data.source": NO_CORPUS, "data.mix": []}
        given |= {f"local.{name}": 1 for name in TRAINING_SPLITS}
        given["local.overrides"] = [entry | dict.fromkeys(TRAINING_SPLITS) for entry in given["local.overrides"]]
    return with_club_store(with_known_splits(validated(verbatim(given))), notice, config.checkpoint.url)


def with_noticed_sources(settings: Mapping[str, Any], notice: Notice) -> dict[str, Any]:
    """Return a host's settings, by keys, with the model and the tokenizer of a notice, and with room for her stage."""
    given = {**settings, "data.tokenizer_hash": notice.data.tokenizer_hash}
    if notice.settings.get("model.pretrained") == given["model.pretrained"]:  # the Hub may have a later commit by now
        given |= {key: notice.settings.get(key, "") for key in ("model.revision", "data.tokenizer_revision")}
    if notice.in_bf16 and given["local.dtype"] == "model":
        given["local.dtype"] = "auto"
    if not given["local.activation_checkpointing"]:
        given["local.activation_checkpointing"] = notice.recomputes
    return given


def with_club_store(config: RunConfig, notice: Notice, url: str) -> RunConfig:
    """Return a member's config with her place of the club's store, the pinned checkpoints, and the report's folder."""
    store = replace(
        config.checkpoint,
        url="" if notice.serves else url,
        resume="" if config.checkpoint.resume_commit is None else url,
        pinned=pinned_checkpoints(notice.versions),
    )
    return replace(config, checkpoint=store, telemetry=replace(config.telemetry, folder_suffix=notice.report))
