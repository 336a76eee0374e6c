"""Loads a run config from defaults, YAML files and `key=value` arguments, and stores it.

`load` is the entry point, and works in four steps. It reads each *source* into a flat mapping of *given* settings
(`given.py`), and merges these (`sources.py`). It replaces *references* such as `${train.steps}` (`resolution.py`). It
*composes* the config, which adds types, the model's sizes and derived defaults. Last, it checks it (`checks.py`).

A stored config has the user's settings and the resolved values side by side in each section, as in all releases.
`as_yaml` writes that layout, `from_yaml` reads it, and `config_hash` covers the part that participants must share.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain
from operator import attrgetter
from typing import Any

import yaml

from actors.interface.serve_config import SHARED_SERVE_SETTINGS
from orchestrator.config.adapter import replaced_by_adapter, with_adapter
from orchestrator.config.checks import check
from orchestrator.config.derived_defaults import with_default_codec, with_derived_defaults
from orchestrator.config.entry_changes import EntryChanges
from orchestrator.config.given import (
    Given,
    config_files,
    from_argument,
    from_file,
    from_mapping,
    from_stored,
    has_reference,
    verbatim,
)
from orchestrator.config.inherited import as_written, plain_settings
from orchestrator.config.invitation import invitation_of
from orchestrator.config.job_files import missing_warnings, upload_warnings
from orchestrator.config.local_checks import with_fp8_allowed
from orchestrator.config.named_parts import allow_named, allow_remembered
from orchestrator.config.new_architecture import with_architecture
from orchestrator.config.option_values import needs_quotes
from orchestrator.config.pretrained import check_generic, with_known_splits, with_pretrained
from orchestrator.config.resolution import check_decided, check_filled, is_auto, resolved, resolved_early, values_by_key
from orchestrator.config.rotary import with_stretched_positions
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.settings import sections, user_settings
from orchestrator.config.sources import displaced, from_arguments, merged, with_whole_values
from orchestrator.config.validation import typed, validated
from orchestrator.config.written_values import written_paths
from orchestrator.environment.output.shareable import shareable
from orchestrator.migrations.old_settings import OldSettings
from orchestrator.migrations.setting_names import NEW_NAMES
from orchestrator.migrations.stored_settings import completed
from orchestrator.telemetry.config import tracker_defaults
from orchestrator.telemetry.records.genesis import settings_hash
from sharding.config import ModelConfig
from sharding.plan.presets import PRESETS

MAX_PASSES = 6
"""The most times that a config is composed until its references agree with the values that are derived from them."""


def load(
    path: str | Sequence[str] | None = None,
    overrides: Sequence[str] = (),
    *,
    stored: Sequence[Mapping[str, Any]] = (),
    layers: Sequence[Mapping[str, Any]] = (),
    warn: Callable[[str], object] | None = None,
    defaults: Mapping[str, Any] | None = None,
) -> RunConfig:
    """Return the checked config of a run. Raises ConfigError.

    Later sources override earlier ones: `defaults`, the preset or the pretrained model, the files, `stored`, `layers`,
    and `overrides`. The user's sources can only have the settings of `RunSettings`.

    Args:
        path: the user's YAML files.
        overrides: the user's arguments, such as `train.steps=20`.
        stored: what Tessera has written, such as the settings of a ticket. These may have resolved values.
        layers: the user's mappings, from the Python API.
        warn: called with each warning. By default, they go to standard error.
        defaults: the command's own, by key. These may have resolved values, too.
    """
    old = OldSettings()
    sources = [_renamed(old, from_file(file), f"The config file {file}") for file in config_files(path)]
    of_others = [_renamed(old, from_stored(layer), "The config") for layer in stored]
    sources += of_others
    sources += [_renamed(old, from_mapping(layer), "The config") for layer in layers]
    arguments = from_arguments(overrides)
    sources.append(_renamed(old, arguments, "The command line"))
    # A config with the settings of an earlier release (`old.is_old`) that names no codec was written for exact tensors.
    names_codec = any(key.startswith("codec.") for source in sources for key in source)

    def compose(given: Given) -> RunConfig:
        config = _composed(given)
        if not names_codec and old.is_old:
            config = dataclasses.replace(config, codec=dataclasses.replace(config.codec, name="dense"))
            old.imply("codec.name=dense, because such a config is from before codecs")
        return config

    try:
        config = _settled(sources, {**verbatim(tracker_defaults()), **(defaults or {})}, old, compose)
    finally:  # an error has the new names, which the warning explains
        (warn or sys.stderr.write)(old.warning())
    _allow_parts(config, sources, of_others)
    check_generic(config.model)
    config = with_known_splits(config)
    config = with_fp8_allowed(config, merged(sources))
    check(config)
    for note in replaced_by_adapter(config, with_whole_values(merged(sources), defaults)):
        (warn or sys.stderr.write)(f"tessera: warning: {note.sentence}.\n")
    for sentence in (*upload_warnings(_data_sources(config)), *missing_warnings(_inputs(config))):
        (warn or sys.stderr.write)(f"tessera: warning: {sentence}\n")
    return config


def _allow_parts(config: RunConfig, sources: Sequence[Given], of_others: Sequence[Given]) -> None:
    """Allow importing the *parts*, the user's own code in the working folder, that this user has ever named.

    Names in `of_others`, the stored sources, do not count as the user's. See `named_parts.py`.
    """
    values = values_by_key(config)
    own: Given = {}
    for source in sources:
        is_own = not any(source is other for other in of_others)
        for key, value in source.items():
            # The config has the value of a reference, but may also have replaced a name by that in a model's files.
            written = values.get(key) if has_reference(value) else value
            own[key] = written if is_own else None
    allow_remembered(config)
    allow_named(own)


def _renamed(old: OldSettings, given: Given, source: str) -> Given:
    """Return the settings of one source with today's names. Raises ConfigError if two names of a setting differ."""
    for key, value in given.items():
        new = NEW_NAMES.get(key, key)
        if str(given.get(new, value)) != str(value):
            raise ConfigError(
                f"{source} has {key}={value} and {new}={given[new]}, two names of one setting. Remove {key}."
            )
    return old.renamed(given)


def _inputs(config: RunConfig) -> list[tuple[str, str]]:
    """Return each setting that may name a file or folder which a run reads, with its value."""
    keys = ("data.tokenizer", "data.chat_template", "model.pretrained", "model.adapter", "model.config")
    return [*_data_sources(config), *((key, attrgetter(key)(config)) for key in (*keys, "checkpoint.resume"))]


def _data_sources(config: RunConfig) -> list[tuple[str, str]]:
    """Return each setting that may name a folder or a pattern of data, with its value."""
    data = config.data
    return [
        *([(f"data.mix[{number}].source", entry.source) for number, entry in enumerate(data.mix)]),
        ("data.source", "" if data.mix else data.source),
        ("data.validation", data.validation),
        ("data.replay", data.replay),
        *(("data.ordinary", source) for source in data.ordinary),
        *(("telemetry.eval_tasks", source) for source in config.telemetry.eval_tasks),
    ]


def _settled(
    sources: Sequence[Given], defaults: Given, old: OldSettings, compose: Callable[[Given], RunConfig]
) -> RunConfig:
    """Merge the sources, replace their references, and return the config. `compose` gets only plain values.

    A setting may refer to a value that composing derives. With `layout.stages=${model.num_layers}` and a preset, for
    example, the first pass composes the config without `layout.stages`, and so learns the number of layers. Each later
    pass replaces the references by the values of the pass before, until nothing changes.

    `own` has the settings of the sources, and `written` adds the command's defaults. Both still have their references.
    `given` has the plain values for the next pass.
    """
    own = with_whole_values(merged(sources), defaults)
    literal = {key: value for key, value in own.items() if not has_reference(value)}
    unused = displaced(sources, literal)  # their references need not exist
    own = {key: value for key, value in own.items() if key not in unused}
    written = defaults | own

    def kept(values: Given) -> Given:
        """Return the settings that count, once `values` says whether a reference has named a pretrained model."""
        dropped = displaced(sources, values)
        chosen = {key: value for key, value in values.items() if key in own and key not in dropped}
        return {key: value for key, value in values.items() if key not in own} | old.with_new_values(chosen)

    check_filled(written)
    given = kept(resolved_early(written))
    for _ in range(MAX_PASSES):
        check_filled(given)
        config = compose(given)
        if not has_reference(written):
            return config
        # A given value may not be the final one: an adapter has its own rank, for example.
        final = values_by_key(config)
        asked = values_by_key(typed(given))
        left_open = {key: value for key, value in given.items() if is_auto(key, value)}
        # References see a written value only if composing has kept it, and otherwise the final one.
        current = {
            key: value
            for key, value in written.items()
            if key not in left_open and (has_reference(value) or (key in given and asked[key] == final[key]))
        }
        before = given
        given = kept(written | left_open | resolved(current, final))
        if given == before:
            check_decided(current, config)
            return config
    unsettled = next(key for key in given if given[key] != before.get(key))
    raise ConfigError(f"{unsettled} refers to a value that depends on {unsettled} itself. Write the value out.")


def plain_values(written: Given, keys: Collection[str]) -> Given:
    """Return the values of those `keys` that are written, for a command that needs them before `load`.

    References are replaced as `load` does it. Raises ConfigError.
    """
    wanted = with_whole_values({key: written[key] for key in keys if key in written})
    written = {key: value for key, value in written.items() if not isinstance(value, EntryChanges)} | wanted
    check_filled(wanted)
    if not has_reference(wanted):
        return wanted
    old = OldSettings()
    written = _renamed(old, written, "The config")
    values = resolved_early(written)
    if wanted.keys() - values.keys():
        values = values_by_key(_settled([written], {}, old, _composed))
    return {key: values[key] for key in wanted}


def given_keys(
    path: str | Sequence[str] | None, overrides: Sequence[str], layers: Sequence[Mapping[str, Any]] = ()
) -> frozenset[str]:
    """Return the keys of the settings that these sources of `load` name. The planner may choose the others."""
    return frozenset(written_settings(path, overrides, layers))


def written_settings(
    path: str | Sequence[str] | None, overrides: Sequence[str], layers: Sequence[Mapping[str, Any]] = ()
) -> Given:
    """Return the settings that these sources of `load` name, as they are written. Raises ConfigError."""
    sources = (*map(from_file, config_files(path)), *map(from_mapping, layers), *map(from_argument, overrides))
    return merged([_renamed(OldSettings(), source, "The config") for source in sources])


def paths_in_sources(
    path: str | Sequence[str] | None, overrides: Sequence[str], layers: Sequence[Mapping[str, Any]] = ()
) -> Iterator[str]:
    """Yield the paths that these sources of `load` name, as far as they can be read."""
    readers = [partial(from_file, file) for file in config_files(path)]
    readers += [partial(from_mapping, layer) for layer in layers]
    readers += [partial(from_argument, override) for override in overrides]
    for read in readers:
        with contextlib.suppress(ConfigError):
            yield from written_paths(read())


def command_defaults(command: str, given: Collection[str]) -> dict[str, Any]:
    """Return the `defaults` of `load` for a command. `given` is what `given_keys` returns."""
    defaults: dict[str, Any] = {}
    # Raise `layout.max_model_share` as far as needed, unless the user has set it or other people's machines take part.
    limits_others = {"layout.max_model_share", "layout.reserved_stages", "mesh.invitation_dir"}.intersection(given)
    if command in ("train", "simulate", "reference") and not limits_others:
        defaults["layout.auto_share"] = True
    return defaults


def _composed(given: Given) -> RunConfig:
    """Build the config from plain settings: add the preset, the adapter, the model's sizes and derived defaults."""
    preset = given.get("model.preset", ModelConfig.preset)
    from_preset = next((values for name, values in PRESETS.items() if name == preset), {})
    sizes = {f"model.{name}": value for name, value in from_preset.items() if name != "vocab_size"}
    config = typed(sizes | given)  # the tokenizer decides the vocabulary
    # An adapter that the run continues brings settings of its own, so the config is built again with them.
    if (continued := with_adapter(config, given)) is not given:
        given = continued
        config = typed(sizes | continued)
    with_model = with_architecture if config.model.is_new_architecture else with_pretrained
    config = _with_default_length(with_stretched_positions(with_model(config, given), given), given)
    if given.get("data.field") == "text" and "data.has_named_field" not in given:
        config = dataclasses.replace(config, data=dataclasses.replace(config.data, has_named_field=True))
    if invitation := invitation_of(config):  # all sites must use the defaults of the release that has invited them
        former = invitation.defaults(config, given)
        if former.keys() - given.keys():
            return _composed(former | given)
    return with_derived_defaults(with_default_codec(config, given), given)


def _with_default_length(config: RunConfig, given: Given) -> RunConfig:
    """Set `data.lengthens_rows`, which lets long conversations raise a `train.seq_len` that the user left out.

    Only the data can say later whether there are any.
    """
    is_unnamed = "train.seq_len" not in given or config.data.lengthens_rows
    is_open = is_unnamed and config.site.trains and not config.train.auto_seq_len
    return dataclasses.replace(config, data=dataclasses.replace(config.data, lengthens_rows=is_open))


def as_dict(config: RunConfig) -> dict[str, Any]:
    """Return the config as nested plain values."""
    return dataclasses.asdict(config)


def as_settings(config: RunConfig) -> dict[str, Any]:
    """Return the user's settings as nested plain values, from which `load` makes the same config again."""
    values = as_dict(config)
    for name in sections():
        values[name] = {key: value for key, value in values[name].items() if f"{name}.{key}" in user_settings()}
    if config.train.auto_seq_len:
        values["train"]["seq_len"] = "auto"
    if config.train.auto_steps:
        values["train"]["steps"] = "auto"
    if config.train.auto_warmup:  # it follows from the steps as long as nobody names it
        del values["optimizer"]["warmup_steps"]
    return values


def chosen_values(config: RunConfig, keys: Collection[str]) -> Given:
    """Return the values of these keys as a command remembers them: plain, and with `auto` where the user has that."""
    values = plain_settings(config)
    return {key: value for key, value in (values | as_written(values)).items() if key in keys}


def as_yaml(config: RunConfig, *, for_sharing: bool = False, values_of: Callable[[RunConfig], Any] = as_dict) -> str:
    """Return the config as YAML; `for_sharing` without the user's folders and credentials."""
    encoded = json.dumps(values_of(config))
    values = json.loads(encoded)
    # libyaml is several times as fast, but escapes special characters in another way.
    dumper = yaml.CSafeDumper if yaml.__with_libyaml__ and "\\" not in encoded else yaml.SafeDumper
    if for_sharing:
        values = _with_two_stores(shareable(values), config)
    text: str = yaml.dump(values, Dumper=_quoting(dumper), sort_keys=False, allow_unicode=True, width=120)
    return text


@cache
def _quoting(base: Any) -> Any:
    """Return a dumper that puts quotes around the texts in options that `load` would read as something else."""

    def represent_mapping(dumper: Any, mapping: dict[str, Any]) -> Any:
        node = dumper.represent_dict(mapping)
        for name, value in node.value:
            if name.value.endswith(("options", "deepspeed")):
                _quote(value)
        return node

    quoting: Any = type("QuotingDumper", (base,), {})
    quoting.add_representer(dict, represent_mapping)
    return quoting


def _quote(node: Any) -> None:
    if isinstance(node, yaml.ScalarNode):
        if node.tag.endswith(":str") and needs_quotes(node.value):
            node.style = "'"
        return
    children = node.value if isinstance(node, yaml.SequenceNode) else chain.from_iterable(node.value)
    for child in children:
        _quote(child)


def _with_two_stores(shared: Any, config: RunConfig) -> Any:
    """Keep `checkpoint.resume` and `checkpoint.url` distinct if hiding their folders has made them equal.

    A repeated command compares the two, to tell whether an earlier start had only one store.
    """
    stores = shared.get("checkpoint", {})
    resume = stores.get("resume", "")
    if resume and resume == stores.get("url") and config.checkpoint.resume != config.checkpoint.url:
        stores["resume"] = resume.replace(".../", ".../other/", 1)
    return shared


def from_yaml(text: str) -> RunConfig:
    """Return the config of which `as_yaml` has made this text. Raises ConfigError."""
    try:
        nested = yaml.safe_load(text)
    except yaml.YAMLError:
        nested = None
    if not isinstance(nested, dict):
        raise ConfigError("This is not the config of a run.")
    given: Given = {}
    for name, value in nested.items():
        given |= (
            {f"{name}.{key}": inner for key, inner in value.items()} if isinstance(value, dict) else {str(name): value}
        )
    return validated(verbatim(completed(given)))


SHARED_SECTIONS = ("model", "optimizer", "train", "layout", "codec", "averaging", "data")
"""Sections that all participants of a run must share, except for the settings that `config_hash` leaves out."""
SHARED_CHECKPOINT_SETTINGS = (
    "interval",
    "first_timeline",
    "resume_timeline",
    "resume_commit",
    "first_sample",
    "held_out",
    "trustees",
    "threshold",
    "owner",
    "training",
    "resume_manifest",
    "resumed_best",
    "resumed_changes",
    "resumed_skips",
    "keepers",
    "admission",
    "admitted",
    "club",
    "earlier_owners",
    "is_restart",
    "evaluated_every",
)
MEASURED_SETTINGS = (
    *("model.block_flops", "model.block_activations", "model.block_layers"),
    *("model.layer_costs", "model.sublayers", "model.splits_tokens", "model.codec_code_hash"),
)
"""Settings that each site measures itself. They depend on the versions of torch and Python, so nobody signs them."""


def shared_values(config: RunConfig) -> dict[str, Any]:
    """Return the settings that all participants of a run must share, by section."""
    shared = {section: dataclasses.asdict(getattr(config, section)) for section in SHARED_SECTIONS}
    shared["checkpoint"] = {key: getattr(config.checkpoint, key) for key in SHARED_CHECKPOINT_SETTINGS}
    shared["serve"] = {key: getattr(config.serve, key) for key in SHARED_SERVE_SETTINGS}
    shared["shares"] = dataclasses.asdict(config.shares)
    shared["consensus"] = dataclasses.asdict(config.consensus)
    for key in MEASURED_SETTINGS:
        del shared["model"][key.removeprefix("model.")]
    if config.model.pretrained_hash:  # sites may have the same files anywhere
        del shared["model"]["pretrained"], shared["model"]["revision"], shared["model"]["adapter"]
    elif config.model.architecture:  # it has the config's content
        del shared["model"]["config"], shared["model"]["revision"]
    if config.data.fingerprint:  # it says all that matters, so sites may have their corpus and tokenizer anywhere
        shared["data"] = {"fingerprint": config.data.fingerprint}
    else:
        for key in ("cache", "lengthens_rows", "has_named_field", "same_samples"):
            del shared["data"][key]
    return shared


def config_hash(config: RunConfig) -> str:
    """Return a hash of the settings that all participants of a run must share."""
    return settings_hash(shared_values(config))
