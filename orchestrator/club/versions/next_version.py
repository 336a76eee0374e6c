"""The config with which a club trains on: the host's new settings, with the first training's model and layout."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rich.console import Console

from actors.interface.serve_config import PublishedCheckpoint
from checkpoint.format.manifest import Manifest
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.loaded_tokenizer import load_tokenizer
from orchestrator.artifacts.saved.saved_data import saved_holdout
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.artifacts.saved.saved_tokenizer import FILE, save_tokenizer
from orchestrator.club.folder.settings import FIXED, with_noticed_sources
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Version, version_of
from orchestrator.club.life.goals import Goal
from orchestrator.club.versions.learned_rows import with_replay, without_replay
from orchestrator.club.versions.version_data import empty_data_folder, keep_data, with_club_validation
from orchestrator.club.versions.version_sources import Accepted, with_contributions
from orchestrator.config.checks import check
from orchestrator.config.decided import is_decided
from orchestrator.config.given import verbatim
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.validation import validated
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import has_same_tokens
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored.kept_tokens import ValidationSet
from orchestrator.data.tokens.tokenizer import FURTHER_TEMPLATES
from orchestrator.lessons.lesson_rules import no_lesson_line
from orchestrator.run.checkpoints.carried_over import saved_run, with_earlier_holdout
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.run_settings import flat
from orchestrator.run.preparation.data_sizes import with_data_sizes, with_possible_objective
from orchestrator.run.preparation.left_out import with_left_out
from orchestrator.run.preparation.replaced_settings import dropped_from_lesson
from orchestrator.run.preparation.resolve import resolve_data
from sharding.config import OptimizerConfig

OF_ONE_VERSION = (
    "optimizer.",
    "serve.",
    "codec.calibration_steps",
    *(f"train.{name}" for name in ("steps", "epochs", "seq_len", "auto_", "pairs", "held_out_pairs", "scoring_steps")),
    *(f"train.{name}" for name in ("objective", "learned_loss", "similar_questions")),
    *(f"checkpoint.{name}" for name in ("first_", "resume", "held_out")),
)
"""The settings that each start works out anew. For all others, what the planner has chosen at first stays."""
TOLD = (
    "optimizer.lr",
    *(f"train.{name}" for name in ("objective", "seq_len", "num_microbatches", "microbatch_size", "validate_every")),
)
"""The members are told when one of these changes."""


def check_continuable(first: Mapping[str, Any], asked: Mapping[str, Any], run_id: str) -> None:
    """Raise ConfigError if `--continue` asks for a change that no version may make. Both are `asked_settings`."""
    changed = [key for key, value in first.items() if key.startswith(FIXED) and asked.get(key, value) != value]
    if "model.pretrained_hash" in changed or "model.architecture" in changed:
        raise ConfigError(f"All versions of {run_id} have one base model: set model.pretrained back to train on.")
    if changed:
        key = changed[0]
        raise ConfigError(
            f"All versions of {run_id} have {key}={first[key]}, and now the config has {asked[key]}: set it back to "
            "train on, or choose another run_id for a new club."
        )


def _adds_validation(config: RunConfig, parent: Manifest) -> bool:
    """Whether a version has `data.validation`, and a part of its corpus has been held out by `data.holdout` so far."""
    if not config.data.validation:
        return False
    if saved_settings(parent)["data"]["earlier_holdout"]:
        return True
    # The settings do not show whether the parent has validated on the club's set, which gives other samples.
    with contextlib.suppress(DataError):
        plain = replace(config.data, validation="", holdout=saved_holdout(parent))
        return OpenTokens(plain, config.train)().fingerprint == parent.data_position.get("fingerprint")
    return False


@dataclass(frozen=True)
class NextVersion:
    """Makes the config of a version after the first: the host's new settings, resumed from the parent version.

    `HostCommand` calls `resolved` when the club is to train on. The caller has to refuse changes of the `FIXED`
    settings first, with `check_continuable`. `resolved` reads the manifests of earlier versions, and writes the new
    version's tokens into the host's folder. It decides nothing: the version begins only when the log has its notice.

    It raises ConfigError if the tokenizer differs or the parent cannot be continued, and other ValueErrors and OSError
    if data or checkpoints cannot be read.

    Args:
        config: the command's, with the club's store.
        given: the keys of the settings that the user has set.
        changed: the keys of those that differ from the command of the first training.
        notice: the stored one.
        goal: with the new version.
        folder: the host's.
        accepted: the members' files that it is to learn.
    """

    config: RunConfig
    given: frozenset[str]
    changed: frozenset[str]
    notice: Notice
    goal: Goal
    folder: Path
    accepted: Accepted = ()

    def resolved(self, console: Console) -> tuple[RunConfig, Version]:
        """Return the config with its data, its checkpoint and its schedule, and the version that it trains."""
        version = self.goal.versions[-1]
        parent = self._manifest(version.parent)
        say = console.print
        # A successor may have no config at all, and must not teach the club's model the default text.
        is_successor = any(one.host != self.folder.name for one in self.notice.charters)
        has_own = not is_successor or any(key.startswith(("data.source", "data.mix")) for key in self.given)
        asked = with_left_out(self._settings())
        config = with_possible_objective(asked) if has_own else asked
        for note in dropped_from_lesson(asked, config):
            say(note.line)
        config, sources = with_contributions(config, self.folder.name, self.accepted, say, has_own=has_own)
        version = replace(version, sources=sources, data=", ".join(one.name for one in sources)[:200])
        kept = empty_data_folder(self.folder, version.number)
        if (config := with_possible_objective(config)).train.teaches:
            config = with_replay(config, (*self.goal.versions[:-1], version), self.folder, kept, say)
        else:
            without_replay(config, self.folder, version.number)
            if asked.train.teaches:
                say(no_lesson_line(replace(config, train=asked.train)))
        config = self._with_data(config, parent, kept, console)
        steps = config.train.steps
        before = saved_run(parent).codec_steps.updates_before(parent.id.commit)
        config = replace(
            config,
            train=replace(config.train, steps=before + steps),
            optimizer=self._schedule(config.optimizer, parent, before),
        )
        config = self._answering(self._resumed(config, parent))
        check(config)
        changes = self._changes(config, parent, version)
        return config, replace(version, first_commit=parent.id.commit, steps=steps, changes=changes)

    def _schedule(self, optimizer: OptimizerConfig, parent: Manifest, before: int) -> OptimizerConfig:
        """Each version has a schedule of its own. But a constant rate that was reached needs no second warm-up."""
        settings = saved_settings(parent)
        saved = settings["optimizer"]
        has_state = not settings["checkpoint"]["has_former_defaults"]  # such a version has stored only weights
        is_constant = has_state and saved["schedule"] == optimizer.schedule == "constant"
        is_same = (saved["name"], saved["lr"]) == (optimizer.name, optimizer.lr)
        is_reached = before >= saved["schedule_start"] + saved["warmup_steps"]
        if is_constant and is_same and is_reached and "optimizer.warmup_steps" not in self.changed:
            optimizer = replace(optimizer, warmup_steps=0)
        return replace(optimizer, schedule_start=before)

    @property
    def _store(self) -> Store:
        return Store.open(self.config.checkpoint.url)

    def _manifest(self, number: int) -> Manifest:
        version = version_of(self.goal.versions, number)
        assert version is not None
        return load_manifest(self._store, checkpoint_of(version))

    def _settings(self) -> RunConfig:
        store = self._store
        finished = (checkpoint_of(one) for one in self.goal.versions if one.checkpoint)
        first = load_manifest(store, next(id for id in finished if store.exists(id.manifest)))
        settings = dict(flat(as_dict(self.config)))
        shared = ((key, value) for key, value in flat(saved_settings(first)) if is_decided(key))
        settings |= {key: value for key, value in shared if not (key.startswith(OF_ONE_VERSION) or key in self.changed)}
        settings = with_noticed_sources(settings, self.notice)
        if settings["data.tokenizer"] == "bpe":  # it would be learned from the new data, and ids would change meaning
            settings["data.tokenizer"] = f"{self.config.checkpoint.url}/{FILE}"
        return validated(verbatim(settings))

    def _with_data(self, config: RunConfig, parent: Manifest, kept: Path, console: Console) -> RunConfig:
        """The data of the parent go on where they were. Any others validate on the club's set."""
        sized = with_data_sizes(config)
        before = str(parent.data_position.get("fingerprint"))
        if config.train.auto_seq_len and has_same_tokens(before, OpenTokens(sized.data, sized.train)().fingerprint):
            length = saved_settings(parent)["train"]["seq_len"]  # the position in the data counts such samples
            config = replace(config, train=replace(config.train, seq_len=length, auto_seq_len=False))
            sized = with_data_sizes(config)
        if _adds_validation(sized, parent):
            holdout = with_earlier_holdout(sized, parent, lambda: None).data.earlier_holdout
            config = replace(config, data=replace(config.data, earlier_holdout=holdout))
        elif OpenTokens(sized.data, sized.train)().fingerprint != before:
            config = with_club_validation(config, self.folder, kept)
        if config.train.auto_seq_len and (rows := ValidationSet.load(kept)) is not None:
            length = max(sized.train.seq_len, *(len(row) - 1 for row in rows.rows))
            config = replace(config, train=replace(config.train, seq_len=length, auto_seq_len=False))
        config = keep_data(resolve_data(config, console), self.folder, kept)
        self._keep_tokenizer(config)
        return config

    def _keep_tokenizer(self, config: RunConfig) -> None:
        known = load_tokenizer(self._store, replace(config.data, tokenizer_hash=self.notice.data.tokenizer_hash))
        used = OpenTokens(config.data, config.train)().tokenizer
        # Only an export has the further templates, and a club's stored tokenizer may lack them.
        settings = [{**one.settings, FURTHER_TEMPLATES: None} for one in (used, known.tokenizer)]
        if used.fingerprint != known.tokenizer.fingerprint or settings[0] != settings[1]:
            raise ConfigError(
                f"All versions of {config.run_id} have one tokenizer and one chat template: set data.tokenizer and "
                "data.chat_template back to train on."
            )
        save_tokenizer(self._store, config)

    def _resumed(self, config: RunConfig, parent: Manifest) -> RunConfig:
        own = config.checkpoint
        start = replace(own, url="", resume=own.url, resume_timeline=parent.id.timeline, resume_commit=parent.id.commit)
        start = replace(start, resumed_skips=[], is_restart=False)
        try:
            found = resolve_checkpoint(replace(config, checkpoint=start, mesh=replace(config.mesh, hosted=False)))
        except ConfigError as error:
            why = str(error).removeprefix("checkpoint.resume: ").partition(", or start a new run")[0].rstrip(".")
            raise ConfigError(f"Version {self.goal.versions[-1].parent} cannot be continued so: {why}.") from None
        # Patience and the best step begin anew with the schedule.
        store = replace(found.checkpoint, url=own.url, owner=own.owner, resumed_best="")
        if ValidationSet.load(Path(config.data.kept_tokens)) is not None:  # that set says what is held out
            store = replace(store, held_out="")
        return replace(found, checkpoint=store, mesh=config.mesh)

    def _answering(self, config: RunConfig) -> RunConfig:
        """The finished version goes on answering, unless the user has chosen or the model cannot be served."""
        if "serve.while_training" in self.given or not config.model.can_be_served:
            return config
        manifest = self._manifest(self.goal.answering)
        published = str(PublishedCheckpoint(manifest.id, manifest.digest))
        return replace(config, serve=replace(config.serve, while_training=True, published=published))

    def _changes(self, config: RunConfig, parent: Manifest, version: Version) -> str:
        before = dict(flat(saved_settings(parent)))
        now = dict(flat(as_dict(config)))
        changes = [f"{key}={now[key]} in place of {before[key]}" for key in TOLD if before.get(key) != now[key]]
        fingerprint = str(parent.data_position.get("fingerprint"))
        is_same_text = config.data.fingerprint[:16] == fingerprint[:16]  # that part is about the documents
        return ", ".join([f"{'the same' if is_same_text else 'new'} data ({version.data})", *changes])
