"""Formats what a run prints at its start about its layout, its rounds, its export and its custom methods.

These lines tell the user of consequences that the settings do not show, while those can still be changed. A *custom
method* is a codec or an optimizer that the user has written.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from operator import attrgetter

from actors.run_events.settings import SettingNotApplied
from actors.steps.shared.round_lengths import RARE_ROUNDS, equal_length
from orchestrator.artifacts.saved.saved_tokenizer import sentencepiece_of
from orchestrator.config.custom_codec import codec_flaw, may_continue
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.run_config import RunConfig
from orchestrator.config.unset import WIRE_TYPE
from orchestrator.data.stored.given_ids import has_only_numbers
from orchestrator.data.tokens.tokenizer import Tokenizer
from orchestrator.run.participants.specs import initial_specs
from orchestrator.telemetry.format.layout import counted, describe_boundaries
from orchestrator.telemetry.format.text import layers
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.devices import describe_ranks, describe_type
from sharding.extensions import Hook
from sharding.local_config import LocalConfig
from sharding.plan.partition import partition
from sharding.pretrained.config_file import exported_family
from sharding.pretrained.families import CLASSES

MAX_STAGES_NAMED = 8
MIN_LENGTH = 0.9
"""Rounds that keep this share of `averaging.interval` are not reported as shortened."""
_OPTIMIZER_REMARKS: Hook[Callable[[RunConfig], Iterator[str]]] = Hook("sharding", "remarks", "remarks")
_IGNORED_SETTINGS: Hook[Callable[..., Iterator[tuple[str, str]]]] = Hook("sharding", "remarks", "ignored_settings")


def layout_lines(config: RunConfig) -> list[str]:
    """Return layout, parallelism, compute type and codec of a run whose participants all start here."""
    layout = config.layout
    size = f"{counted(layout.stages, 'stage')} x {counted(layout.replicas, 'replica')}"
    if layout.max_replicas > layout.replicas:
        size += f", growing to {layout.stages * layout.max_replicas} participants"
    lines = [f"Layout: {size} ({_cut(config)})."]
    places = defaultdict(list)
    for spec in initial_specs(config):
        places[_ranks(spec.local, config)].append((spec.stage.index, spec.replica))
    for ranks, participants in places.items():
        lines.append(f"{'Each participant' if len(places) == 1 else _named(participants, layout.replicas)}: {ranks}.")
    lines.append(f"Codec between stages: {describe_boundaries(config.codec, layout.stages, config.model.dtype)}.")
    return lines


def _cut(config: RunConfig) -> str:
    """Describe which layers each stage has."""
    stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
    if len(stages) > MAX_STAGES_NAMED:
        return f"with {', '.join(str(len(stage.layers)) for stage in stages)} layers"
    return " | ".join(layers(stage.first_layer, stage.last_layer, stage.embedding, stage.head) for stage in stages)


def _ranks(local: LocalConfig, config: RunConfig) -> str:
    """Describe a participant's ranks and their compute type.

    With `auto`, only the shards know their type. They name it when they are built.
    """
    has_bf16 = WIRE_TYPE in config.checkpoint.unset and config.codec.dtype == "bf16"  # the driver has seen the GPUs
    compute_type = local.compute_type(config.model.dtype, has_bf16=has_bf16)
    text = f"{describe_ranks(local, compute_type)}, {describe_type(compute_type, local.dtype == 'fp8')}"
    if local.dtype == "auto" and not has_bf16:
        return f"{text} (bf16 and ZeRO {local.zero_stage_with('bf16')} on devices that are faster with bf16)"
    return text


def _named(places: list[tuple[int, int]], replicas: int) -> str:
    """Return whole stages and single replicas as `local.overrides` names them."""
    names = []
    for stage, replica in places:
        is_whole = all((stage, number) in places for number in range(replicas)) and replica < replicas
        names.append(f"stage-{stage}" if is_whole else f"stage-{stage}/{replica}")
    return ", ".join(dict.fromkeys(names))


def round_notes(config: RunConfig) -> list[str]:
    """Return a sentence for each setting that shortens the rounds of local steps, or whose timing they shift."""
    interval = config.averaging.interval
    every = config.train.validate_every
    notes = [note for extension in CONFIG_EXTENSIONS.all() for note in extension.round_notes(config)]
    if interval == 1:
        return notes
    # A checkpoint ends a round, and so does a validation if those are rare.
    ends = {"train.validate_every": every} if every >= RARE_ROUNDS * interval else {}
    ends["checkpoint.interval"] = config.checkpoint.interval
    growth = config.averaging.growth
    longest = min(interval, 1 + int(growth * (config.train.steps - 1))) if growth else interval
    if longest < interval:
        notes.append(
            f"Rounds of local steps begin with 1 step, and in this run none has more than {longest}: with "
            f"averaging.growth={growth:g} they would reach averaging.interval={interval} only after "
            f"{math.ceil((interval - 1) / growth):,} steps."
        )
    for name, steps in ends.items():
        if steps < config.train.steps and (length := equal_length(steps, interval)) < MIN_LENGTH * longest:
            notes.append(
                f"{name}={steps} shortens the rounds of averaging.interval={interval} to {length} steps, so replicas "
                f"average more often. With {name}={-(-steps // interval) * interval} they do not."
            )
    if 0 < every < min(RARE_ROUNDS * interval, config.train.steps) and every % interval:
        notes.append(
            f"With averaging.interval={interval}, a validation runs at the beginning of the round in which "
            f"train.validate_every={every} makes it due."
        )
    return notes


def export_lines(config: RunConfig, tokenizer: Tokenizer) -> Iterator[str]:
    """Say which programs will load the export of a new model, since that cannot be changed after its first step.

    The rules are those of transformers, which need not be installed. A property test compares them with the library.
    """
    model = config.model
    if model.custom and model.custom.not_exported:
        yield f"Warning: the block {model.block!r} cannot be exported, because {model.custom.not_exported}."
    elif model.codec_ends:
        yield "Warning: a model whose codec has a sender or a receiver cannot be exported. Only Tessera will run it."
    elif model.generic:
        yield f"Its export will be a {model.generic.class_name} for transformers."
    elif model.block:
        yield "Its export will have the block's code, which transformers runs with trust_remote_code=True."
    elif not model_boundaries(model, config.codec, config.layout):  # those have a note of their own
        yield f"Its export will be a {CLASSES[exported_family(model)]} for transformers. {_for_gguf(config, tokenizer)}"
    if has_only_numbers(tokenizer):
        yield (
            "Warning: the token ids came without a tokenizer, so the model and its export will read and write only "
            "numbers. Set data.tokenizer to the one that has made them."
        )


def _for_gguf(config: RunConfig, tokenizer: Tokenizer) -> str:
    """Return a sentence on whether llama.cpp will load the export, which depends on the tokenizer."""
    model = config.model
    if sentencepiece_of(config.data, tokenizer):
        sentence = "llama.cpp will load it, too."
    elif "ByteLevel" in str(json.loads(tokenizer.dump() or "{}").get("decoder")) and config.data.tokenizer != "bpe":
        how = ", from `tessera export --for-gguf`," if model.mask_documents else ""
        sentence = f"llama.cpp will load it{how} if the tokenizer is that of a model that it knows."
    else:
        return "llama.cpp would need a published tokenizer, or one with a tokenizer.model."
    if model.mask_documents and tokenizer.beginning not in (None, model.separator_id):
        return f"{sentence} It puts only BOS before a prompt, without the separator."
    return sentence


def method_notes(config: RunConfig) -> list[str]:
    """Return a warning for each custom method that, in a trial on made-up values, does not run as it would alone."""
    notes = []
    if config.codec.description and _has_tried(config) and may_continue(config) and (flaw := codec_flaw(config)):
        notes.append(flaw)
    if _has_custom_optimizer(config):
        notes += _OPTIMIZER_REMARKS.require("A custom optimizer")(config)
    return [f"Warning: {note}" for note in notes]


def settings_that_methods_ignore(config: RunConfig) -> list[SettingNotApplied]:
    """Return the given settings that cannot take effect with the run's custom optimizers."""
    if not _has_custom_optimizer(config):
        return []
    ignored_settings = _IGNORED_SETTINGS.require("A custom optimizer")
    return [SettingNotApplied.of(key, attrgetter(key)(config), reason) for key, reason in ignored_settings(config)]


def _has_custom_optimizer(config: RunConfig) -> bool:
    return _has_tried(config) and bool(config.optimizer.description or config.averaging.outer_description)


def _has_tried(config: RunConfig) -> bool:
    """Whether this site tries the custom methods. A joiner by ticket has not chosen them, nor allowed their import."""
    return config.site.trains and not config.mesh.has_ticket
