"""Turns the arguments of `tessera set` into the settings that the owner signs. Voters check only that signature.

So all validation has to happen here, on the owner's machine. `given_values` parses the arguments. `ordered_settings`
checks them against the running run, and returns the JSON that is signed. Settings that count steps may be relative:
`+N`, or `now` for `+0`. A *mix* is the weighted sources of the training data.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from actors.interface.status import MeshStatus
from actors.steps.consensus.change_order import MAX_SETTINGS_BYTES
from orchestrator.config.checks import run_shape
from orchestrator.config.custom_schedule import POINTS_OF_A_CHANGE, table_after
from orchestrator.config.extension import CONFIG_EXTENSIONS, kind_of_run
from orchestrator.config.given import from_argument, has_reference, verbatim
from orchestrator.config.optimizer_checks import check_name
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.resolution import check_filled, resolved, values_by_key
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sources import from_arguments, with_whole_values
from orchestrator.config.validation import typed
from orchestrator.data.config import NO_CORPUS, DataConfig, MixedSource
from orchestrator.data.fingerprint import covers_blocks
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.samples.steered import identity
from orchestrator.data.stored.source_digest import check_complete
from orchestrator.environment.output.shareable import shareable
from orchestrator.run.participants.run_settings import shared_settings_of
from sharding.parts import PartError
from sharding.plan.steering import (
    COUNTS_UPDATES,
    DECAY_START,
    GO_BACK,
    LAST_STEP,
    MIX,
    SKIP_STEPS,
    SNAPSHOT_INTERVAL,
    STEERABLE,
    Change,
    Mix,
    Steering,
    StepSettings,
)

_ORDERED = (*STEERABLE, GO_BACK, SKIP_STEPS)
# `now`, `+500`, `+10_000`
_RELATIVE = re.compile(r"now|\+[0-9](_?[0-9]){0,8}")
# The plus in `train={steps: +500}`
_PLUS_IN_SECTION = re.compile(r":\s*['\"]?\+")


def given_values(arguments: Sequence[str], current: RunConfig | None = None) -> dict[str, Any]:
    """Return the values in `key=value` arguments, with their types. Raises ConfigError.

    A reference to another setting gets its value in the `current` config of the run.
    """
    absolute: dict[str, Any] = {}
    relative: dict[str, Any] = {}
    values_now = values_by_key(current or RunConfig())
    mix = [dataclasses.asdict(entry) for entry in values_now["data.mix"]]
    written = with_whole_values(from_arguments(arguments), values_now | {"data.mix": verbatim(mix)})
    check_filled(written)
    plain = resolved(written, values_now)
    for argument in arguments:
        key, _, text = argument.partition("=")
        key = key.strip()
        if has_reference(text) and isinstance(plain.get(key), str):
            text = plain[key]
        text = text.strip(" \t'\"")
        if key in COUNTS_UPDATES and _RELATIVE.fullmatch(text):
            relative[key] = "+0" if text == "now" else f"+{int(text)}"
        elif key in _ORDERED and text.startswith("+"):  # YAML would read it as the new value
            if key in COUNTS_UPDATES:
                raise ConfigError(f"{key} needs a whole number of steps after the plus, such as +5000.")
            raise ConfigError(f"{key} cannot be increased by a plus. Give its new value.")
        elif text.startswith("{") and _PLUS_IN_SECTION.search(text):
            raise ConfigError("Give a value with a plus as an argument of its own, such as train.steps=+5000.")
        else:
            absolute |= {name: plain[name] for name in from_argument(argument)}
    config = typed(absolute)
    if config.train.auto_steps:
        raise ConfigError("train.steps needs a number here, or +N for N more steps.")
    if fixed := [key for key in absolute if key not in _ORDERED]:
        raise ConfigError(f"{fixed[0]} cannot change while a run trains. These can: {', '.join(STEERABLE)}.")
    values = {key: getattr(getattr(config, key.partition(".")[0]), key.partition(".")[2]) for key in absolute}
    return values | relative


def ordered_settings(
    config: RunConfig, status: MeshStatus, values: Mapping[str, Any], say: Callable[[str], None]
) -> str:
    """Return `Change.settings` for values that the run can train with. Raises ValueError with one sentence.

    A new mix is read here first, so that the owner signs the fingerprints of its sources.
    """
    if status.not_steerable:
        raise ConfigError(f"Run {status.run_id} cannot be changed: {status.not_steerable}.")
    if GO_BACK in values or SKIP_STEPS in values:
        raise ConfigError(
            f"Only a club goes back while it trains. Stop run {status.run_id}, and start it once with {GO_BACK}."
        )
    if config.data.is_live and (fixed := sorted(values.keys() & {MIX, "train.num_microbatches"})):
        raise ConfigError(f"{fixed[0]} cannot change while a live source gives the rows. Resume the run with it.")
    members = len(status.votes) + len(status.non_voters)
    values = checked_settings(config, config.steering.after(status.changes), status.step, members, values)
    if MIX in values:
        values[MIX] = opened_mix(config, values[MIX], say)
    settings = json.dumps(values, sort_keys=True)
    if len(settings.encode()) > MAX_SETTINGS_BYTES:
        raise ConfigError(f"A change can have {MAX_SETTINGS_BYTES:,} bytes. Use fewer sources, or shorter names.")
    return settings


def checked_settings(
    config: RunConfig, steering: Steering, step: int, members: int, values: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the values with those that they imply at this step. A mix is not checked. Raises ConfigError."""
    values = dict(values)
    if values.get(DECAY_START) is not None:
        values.setdefault("optimizer.schedule", "wsd")
    scalars = {key: value for key, value in values.items() if key != MIX}
    resolved = steering.resolved(Change(step, json.dumps(scalars)))
    after = steering.newest.with_values(resolved)
    updates = config.codec_steps.updates_before(step)
    if isinstance(values.get(LAST_STEP), int) and values[LAST_STEP] <= updates:
        raise ConfigError(f"The run is at step {updates} already. Set train.steps above it, or to +N for N more steps.")
    _check(config, members, after)
    if table := _schedule_table(after):  # a custom schedule's table fits only these steps, so fix each `+N`
        values |= {key: value for key, value in resolved.items() if key in COUNTS_UPDATES} | table
    return values


def _schedule_table(after: StepSettings) -> dict[str, Any]:
    try:
        return table_after(after, POINTS_OF_A_CHANGE)
    except PartError as error:
        raise ConfigError(f"This change needs new values of a custom optimizer.schedule. {error}") from None


def _check(config: RunConfig, members: int, after: StepSettings) -> None:
    """Raise ConfigError if a run with this many members cannot go on with the settings `after`."""
    if after.optimizer.schedule != config.optimizer.schedule:
        check_name("schedule", after.optimizer.schedule, "")
    decay_start = after.optimizer.decay_start
    if after.optimizer.schedule == "wsd" and decay_start is not None and decay_start >= after.train.steps:
        raise ConfigError(f"The decay would begin at step {decay_start}, and the run ends at step {after.train.steps}.")
    if after.averaging.has_local_steps != config.averaging.has_local_steps:
        raise ConfigError(
            "averaging.interval cannot change between 1 and more while a run trains, since local steps have another "
            "state. Resume the run with that value."
        )
    if bool(after.train.local_snapshot_interval) != bool(config.train.local_snapshot_interval):
        raise ConfigError(
            f"{SNAPSHOT_INTERVAL} cannot change between 0 and more while a run trains, since its machines have planned "
            "their memory and disks with or without snapshots."
        )
    microbatches = after.train.num_microbatches
    shape = dataclasses.replace(run_shape(config), microbatches=microbatches, interval=after.averaging.interval)
    if not shape.can_begin(members):
        raise ConfigError(
            f"A round would have more microbatches than the messages of {members} members can name. Lower "
            "train.num_microbatches or averaging.interval."
        )


def opened_mix(config: RunConfig, sources: Sequence[MixedSource], say: Callable[[str], None]) -> Mix:
    """Return the entries of a mix with their fingerprints, after reading each source here. Raises ValueError."""
    if not sources or any(mixed.source in ("", NO_CORPUS) for mixed in sources):
        raise ConfigError("data.mix needs its sources, as in 'data.mix=[{source: web, weight: 3}, {source: code}]'.")
    if shared_settings_of(config).get("data.source") != NO_CORPUS:  # otherwise only founders read the data
        for extension in CONFIG_EXTENSIONS.all():
            extension.check_added_sources(config, [entry.source for entry in sources])
    opener = OpenTokens(config.data, config.train)
    mix: Mix = []
    with_new_mix = dataclasses.replace(config, data=dataclasses.replace(config.data, mix=list(sources)))
    for mixed in with_absolute_paths(with_new_mix).data.mix:
        if "://" in mixed.source and shareable(mixed.source) != mixed.source:
            raise ConfigError("data.mix: all members would see the credentials in this URL. Leave them out.")
        entry = {"source": mixed.source, "weight": mixed.weight} | ({"field": mixed.field} if mixed.field else {})
        say(f"Reading {mixed.source} ...")
        check_complete(DataConfig(mixed.source))
        tokens = opener.added_source(entry)
        if tokens.description.tokenizer != config.data.tokenizer_hash:
            raise ConfigError(f"data.mix: '{mixed.source}' has the ids of another tokenizer than the run.")
        if not kind_of_run(config).trusts_members and "://" in mixed.source and not covers_blocks(identity(tokens)):
            raise ConfigError(f"data.mix: contributors could not check '{mixed.source}'. Use `tessera tokenize` on it.")
        if duplicate := next((other for other in mix if other["fingerprint"] == identity(tokens)), None):
            raise ConfigError(
                f"data.mix: '{duplicate['source']}' and '{mixed.source}' have the same data. Name it once."
            )
        mix.append(entry | {"fingerprint": identity(tokens)})
    return mix
