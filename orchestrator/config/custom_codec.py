"""Checks the settings of a custom codec, and completes them with what it sends and what it learns.

A custom codec is the user's own code for compressing the tensors between stages. `check_codec` runs whenever a config
is loaded, and imports nothing. `with_custom_codec` imports and tries the codec, and records the result in the config. A
codec's *ends* are its optional sender and receiver: layers on both sides of a boundary that are trained with the model.
"""

from __future__ import annotations

from dataclasses import replace

from orchestrator.config.extension import CONFIG_EXTENSIONS, kind_of_run
from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sized_model import sized_model
from sharding.codecs.formats import Direction, message_format, read_description
from sharding.parts import PartError, find_part, is_custom
from sharding.plan.partition import partition


def may_continue(config: RunConfig) -> bool:
    """Whether the run may have begun already, because it resumes a checkpoint or this site comes back into it.

    A flaw of its custom code then gets a warning and no refusal.
    """
    return bool(config.checkpoint.resume) or config.site.returns


def with_custom_codec(config: RunConfig) -> RunConfig:
    """Return the config with the hash and the description of its custom codec, which this imports and tries.

    Call it again after a change of the model, the stages, the length of rows or the codec. It leaves the config of a
    ticket as it is, and clears the results of a codec that is no longer used. Raises ValueError.
    """
    codec = config.codec
    if config.mesh.has_ticket or not config.site.trains:
        return config
    if not (codec.custom_name or codec.source_hash or codec.description or config.model.codec_ends):
        return config
    model = replace(config.model, codec_ends="", codec_code_hash="")
    if not codec.custom_name:
        return replace(config, model=model, codec=replace(codec, options={}, source_hash="", description={}))
    from sharding.codecs.probing import described  # it imports torch

    sized = sized_model(replace(config, model=model))
    stages = partition(sized, config.layout.stages, config.layout.layers_per_stage)
    layers = [stage.last_layer - 1 for stage in stages[:-1]]
    is_open = not kind_of_run(config).trusts_members
    codec, ends = described(codec, sized, config.train.seq_len, layers, is_open=is_open)
    if ends is not None and layers:
        model = replace(model, codec_ends=ends.as_text(), codec_code_hash=find_part("codec", ends.codec).code_hash())
    config = replace(config, model=model, codec=codec)
    check_codec(config)
    if not may_continue(config) and (flaw := codec_flaw(config)):
        raise ConfigError(flaw)
    return config


def codec_flaw(config: RunConfig) -> str:
    """Return why the codec of `with_custom_codec` would spoil the training without an error; empty if it would not."""
    # One stage sends nothing through a codec. But a site that `gathers` its founders does not know the stages yet.
    if config.layout.stages == 1 and not config.site.gathers:
        return ""
    from sharding.codecs.probing import flaw  # it imports torch

    train = config.train
    step_tokens = train.num_microbatches * train.microbatch_size * train.seq_len
    return flaw(config.codec, sized_model(config), train.seq_len, step_tokens)


def check_codec(config: RunConfig) -> None:
    """Raise ConfigError for an unknown codec, or one that cannot work with the other settings. Nothing is imported."""
    codec = config.codec
    keys = {"codec.name": codec.name}
    keys |= {
        f"codec.overrides[{number}].name": entry.name for number, entry in enumerate(codec.overrides) if entry.name
    }
    if not codec.name:
        raise ConfigError("codec.name is empty. Leave it out, or name a codec.")
    for key, name in keys.items():
        if not is_custom("codec", name):
            continue
        if not codec.source_hash:  # with a hash the run has begun, and only its participants need the code
            try:
                find_part("codec", name)
            except PartError as error:
                raise ConfigError(f"{key}={name}: {error}") from None
        if name != codec.custom_name:
            raise ConfigError(f"{key}={name}: a run can have one custom codec, and this one has {codec.custom_name}.")
    try:
        read_description(codec.description)
        ends = config.model.ends
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if ends is not None:
        _check_ends(config, f"The codec {ends.codec!r} has a sender or a receiver")


def _check_ends(config: RunConfig, has_ends: str) -> None:
    """Raise ConfigError for settings that a codec with ends cannot work with. `has_ends` begins each message."""
    model = config.model
    codec = config.codec
    if model.is_pretrained or model.lora_rank or model.generic:
        raise ConfigError(f"{has_ends}, which need a new model. Use another codec.")
    if codec.custom_name not in ("", codec.name):
        raise ConfigError(f"{has_ends}, which all boundaries get: name it in codec.name, not in codec.overrides.")
    for extension in CONFIG_EXTENSIONS.all():
        extension.check_codec_ends(config, has_ends)
    for local in variants(config.local).values():
        if local.zero_stage == 3 or local.tensor_parallel > 1:
            raise ConfigError(f"{has_ends}, which work neither with local.zero_stage=3 nor with tensor parallelism.")
    for boundary in range(config.layout.stages - 1):
        format_ = message_format(codec.at(boundary), sized_model(config), Direction.FORWARD)
        if 0 < format_.basis_channels < model.boundary_width:
            raise ConfigError(f"{has_ends}, whose channels must all be sent. Set codec.ratio to 6 or less.")
        if model.boundary_width % 2 and not format_.basis_channels and format_.code_bits(config.train.seq_len) < 8:
            raise ConfigError(f"{has_ends} with {model.boundary_width} channels, but int4 needs an even number.")
