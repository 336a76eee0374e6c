"""Defines how an extension takes part in loading a config: with its checks, defaults, paths and kind of run.

The core never names an extension. It calls each hook of `ConfigExtension` on all installed ones instead. Where a kind
of run, such as an open run, behaves differently, the core asks `kind_of_run(config)`, a `RunKind`.

The classes of all sections stay in the core, as plain data. A checkpoint stores every section, and parts of `serve`
are signed, so a copy of Tessera without an extension must still read them and compute the same hash.

Every command that reads a config imports each extension's `config_hooks.py`, so those have to be light.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any

from actors.interface.site import has_one_owner
from actors.run_events.settings import SettingNotApplied
from actors.transport.security.identity import Owner
from checkpoint.format.holdings import Holding
from checkpoint.format.manifest import Manifest
from checkpoint.storage.store import Store
from orchestrator.config.run_config import RunConfig
from orchestrator.config.settings import config_fields
from orchestrator.environment.output.shareable import shareable
from sharding.extensions import Hook
from sharding.local_config import LocalConfig


def if_given(config: RunConfig, reason: str, *keys: str) -> Iterator[SettingNotApplied]:
    """Yield a warning with this reason for each of these settings that differs from its default."""
    for key in keys:
        value = attrgetter(key)(config)
        if value != config_fields()[key].default:
            yield SettingNotApplied.of(key, shareable(value), reason)


class RunKind:
    """Answers the core's questions about how a run behaves. An extension subclasses it for its own kind of run.

    The defaults are those of an ordinary run: one user has started it, and knows who takes part. *Founders* are a run's
    first participants, and a *ticket* lets a machine join. A *sealed* run encrypts its checkpoints, which only its
    *trustees* can open.

    Two other kinds exist. In an *open run*, strangers join by themselves and are not trusted. In a *club*, people who
    know each other train on their own machines, which may be off for long.
    """

    trusts_members = True
    """Whether what members send and report is taken as it is."""
    admits_members = False
    """Whether newcomers join by themselves and read the store, so that the driver replaces no lost participant."""
    takes_live_sources = True
    """Whether a driver is there for each step, from which every origin can get its rows."""
    stays_on_this_node = False
    """Whether a site's participants need the node of its command, whatever other nodes Ray has."""
    has_lasting_tickets = False
    """Whether a ticket that is in use must not expire while the run is paused."""
    max_auto_length = sys.maxsize
    """The most tokens that `train.seq_len=auto` gives a row."""
    speaks_of_settings = True
    """Whether the lines printed at the start may name settings, because the run's users know them."""
    row_noun = "rows"
    """What the lines at the start call the items of the data."""
    start_phrase = "Starting from"
    """The words before the name of a pretrained model in the lines at the start."""

    def has_equal_founders(self, config: RunConfig) -> bool:
        """Return whether all first participants have one role, so that `local` describes the devices of each."""
        return True

    def as_cpu_claim(self, config: RunConfig, local: LocalConfig, gpus_per_shard: float) -> LocalConfig:
        """Return a participant's devices as they count when the cluster's CPUs are divided among the shards."""
        return local

    def keeps_id_of(self, saved: Mapping[str, Any]) -> bool:
        """Return whether a run without an id takes the id of the checkpoint that it resumes, with settings `saved`."""
        return False

    def is_sealed_unasked(self, saved: Mapping[str, Any] | None) -> bool:
        """Return whether a run that names no trustees is sealed anyway, with its owner as the trustee.

        `saved` has the settings of the checkpoint that the run resumes, if any.
        """
        return False

    def promised_layers(self, config: RunConfig, store: Store) -> Iterable[Holding]:
        """Return the layers that participants may have got although the store has no record. Raises CheckpointError."""
        return ()

    def equip_founder(self, config: RunConfig, owner: Owner, folder: Path, number: int) -> None:
        """Add to the folder of an invited founder what it needs beside its ticket. Founders count from 1."""

    def as_joined(self, config: RunConfig, own_keys: Collection[str]) -> RunConfig:
        """Return the config of a machine that has come with a ticket, and whose user has named these settings."""
        # The owner may add sources to the mix later, and must not make this machine read its own files for that.
        return replace(config, data=replace(config.data, urls_only=True))

    def without_corpus_line(self, config: RunConfig) -> str:
        """Return the line to print on a machine with a ticket that cannot read the run's `data.source`."""
        return "This machine computes without the run's text, which it does not need."

    def folder_suffix(self, config: RunConfig) -> str:
        """Return what follows the run id in the name of the report's folder, unless the config says that."""
        return ""

    def unfinished_line(self, config: RunConfig) -> str:
        """Return the last line of a site that ends before its run; nothing to name the newest checkpoint instead."""
        return ""


class ConfigExtension:
    """The hooks by which an extension takes part in the settings. The defaults do nothing.

    Every config passes through every extension, so a hook first looks whether its feature is in use. `loading.load`
    calls `with_begun_model`, `defaults` and `check`, in that order. Most other hooks are called by the commands and the
    driver, when they prepare a run or describe it to the user.
    """

    def run_kind(self, config: RunConfig) -> RunKind | None:
        """Return the kind of this run, if it is one of the extension's."""
        return None

    def renewal_advice(self, settings: Mapping[str, Any], issuer: str) -> str:
        """Return what to do about an expired ticket with these settings, beside asking for another one."""
        return ""

    def lost_without_driver(self, config: RunConfig) -> Iterable[str]:
        """Return a clause for each service of the extension that pauses while a site has no driver."""
        return ()

    def defaults(self, config: RunConfig) -> Mapping[str, object]:
        """Return the defaults that follow from the other settings, by key. What the user has named stays."""
        return {}

    def with_begun_model(self, config: RunConfig, given: dict[str, Any]) -> RunConfig:
        """Adjust a config whose pretrained model came from a begun run, and so got no fine-tuning defaults."""
        return config

    def keeps_run_open(self, manifest: Manifest, written: Collection[str]) -> bool:
        """Return whether the resume of an open run stays open to strangers. `written` has the user's settings."""
        return False

    def check(self, config: RunConfig) -> None:
        """Raise ConfigError for settings that cannot work together. It may read neither files nor the network."""

    def check_block(self, config: RunConfig, block: str) -> None:
        """Raise ConfigError if the extension cannot use the measured custom block. `block` names it for the user."""

    def check_codec_ends(self, config: RunConfig, has_ends: str) -> None:
        """Raise ConfigError if the extension cannot use a codec with trained layers. `has_ends` begins the message."""

    def needs_processes(self, config: RunConfig) -> Iterable[tuple[str, str]]:
        """Return each given setting that cannot work in virtual time, and a phrase for what it does."""
        return ()

    def length_switch_notes(self, config: RunConfig, why: str) -> Iterable[str]:
        """Return sentences on what `model.length_switch` means for the extension. `why` begins each of them."""
        return ()

    def may_change_validation(self, config: RunConfig) -> bool:
        """Return whether a resume may score other held-out pairs, although it then needs a new reference model."""
        return False

    def has_agreed_changes(self, config: RunConfig, manifest: Manifest) -> bool:
        """Return whether `checkpoint.resumed_changes` counts in place of the changes that this checkpoint has."""
        return False

    def model_line(self, config: RunConfig, commit: int) -> str:
        """Return the last line about the model of this commit, if the store's name would not help the user."""
        return ""

    def opens_to_home_network(self, config: RunConfig) -> bool:
        """Return whether other devices at home are meant to connect to this machine."""
        return False

    def goes_on_after_training(self, config: RunConfig) -> bool:
        """Return whether a machine that has joined a run has more to do once the last step is trained."""
        return False

    def own_settings(self, config: RunConfig) -> Collection[str]:
        """Return the settings that the extension uses or decides in this run. The core must not warn about those."""
        return ()

    def unused_settings(self, config: RunConfig) -> Iterable[SettingNotApplied]:
        """Return a warning for each given setting that has no effect by the extension's rules."""
        return ()

    def round_notes(self, config: RunConfig) -> Iterable[str]:
        """Return a sentence for each of the extension's settings of local steps that does not work as written."""
        return ()

    def check_places(self, config: RunConfig) -> None:
        """Raise ConfigError if a run would write to a place that does not outlast it."""

    def check_added_sources(self, config: RunConfig, sources: Sequence[str]) -> None:
        """Raise ConfigError for a source that `tessera set` cannot add to the mix that all participants read."""

    def with_absolute_paths(self, config: RunConfig) -> RunConfig:
        """Return the config with its own paths completed by the working directory. Raises ValueError."""
        return config


CONFIG_EXTENSIONS: Hook[ConfigExtension] = Hook("orchestrator", "config_hooks", "EXTENSION")


def kind_of_run(config: RunConfig) -> RunKind:
    """Return the kind of the run that these settings describe."""
    kinds = (extension.run_kind(config) for extension in CONFIG_EXTENSIONS.all())
    return next(filter(None, kinds), RunKind())


def involves_others(config: RunConfig) -> bool:
    """Return whether other people take part in a run, so that its user should hear who could read the model."""
    return not has_one_owner(config.site, config.checkpoint) or kind_of_run(config).admits_members
