"""Chooses the settings with which a model fits the machines that are there, as far as the config leaves them open."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from itertools import product
from operator import attrgetter

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.chat_speed import computing_tokens_per_s
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.codecs.formats import UNCALIBRATED_RATIO, codec_method
from sharding.config import FrozenType
from sharding.plan.frozen_sizes import BYTES_PER_PARAMETER, ROUNDED
from sharding.plan.partition import whole_stage

FROZEN_WORTH: dict[FrozenType, float] = {"model": 1.0, "bf16": 1.05, "int8": 1.1, "int6": 1.2, "nf4": 1.5}

TRANSFORM_WIDTH = 256
"""The smallest hidden size at which a plan tries `transform`; see docs/internals/codecs.md."""

# How many times as fast a choice has to make a step. The more it costs in loss, the higher the number.
TRANSFORM_WORTH = 1.25
OTHER_WORTH = 1.02

# With two stages each home sends in one direction only, so equal bits for both are the fastest.
TWO_STAGE_BITS = 3.5
TWO_STAGE_WORTH = 1.05

READING_TOKENS_PER_S = 5.0
"""Frozen weights with which a chat is slower than this have to make a step faster by the root of that factor."""
FEWEST_IN_FLIGHT = 2
EFFECTS = {
    "local.dtype": "GPUs compute in bf16",
    "model.frozen": "the frozen weights take less memory",
    "local.activation_checkpointing": "activations are computed again instead of kept",
    "train.max_in_flight": "this many microbatches are under way at once",
    "train.microbatch_size": "a step has the same samples, in microbatches that suit the machines",
    "codec.name": "half the traffic of 8 bits, at nearly the same loss",
    "codec.bits": "both directions get equally many bits, since each machine of two stages sends in only one",
}
FOLLOWING = ("codec.ratio", "train.num_microbatches")
"""The settings that change together with one of `EFFECTS`."""


def with_type(config: RunConfig, machines: Sequence[PlannedParticipant], given: Collection[str]) -> RunConfig:
    """Return the config with which GPUs compute in bf16. `given` has the keys of the settings that the user has set."""
    is_open = "local.dtype" not in given and "model.dtype" not in given and config.local.dtype == "model"
    if is_open and any(one.on_gpu for one in machines):
        return replace(config, local=replace(config.local, dtype="auto"))
    return config


def is_tight(config: RunConfig, machines: Sequence[PlannedParticipant]) -> bool:
    """Whether the memory of some machine may limit the choice of stages."""
    costs = StageCosts(config)
    whole = whole_stage(costs.model)
    kinds = {(one.on_gpu, one.has_bf16) for one in machines}
    needed = {kind: costs.memory(whole, config.train, 1, on_gpu=kind[0], has_bf16=kind[1]) for kind in kinds}
    return any(
        one.memory < 2 * needed[one.on_gpu, one.has_bf16] for one in machines
    )  # stages keep several microbatches


def variants(
    config: RunConfig, machines: Sequence[PlannedParticipant], given: Collection[str]
) -> Iterator[tuple[RunConfig, float]]:
    """Yield the config and its alternatives, each with the factor by which it has to be faster.

    The last one needs the least memory. A codec that needs a calibration is never among them: it costs more loss, and
    its time grows with the third power of the width.
    """
    model = config.model
    local = config.local
    tight = is_tight(config, machines)
    frozen = [model.frozen]
    recomputes = [local.activation_checkpointing]
    codecs = [config.codec]
    if tight and model.lora_rank and model.frozen == "model" and "model.frozen" not in given:
        in_bf16 = all(
            local.compute_type(model.dtype, has_bf16=one.on_gpu and one.has_bf16) == "bf16" for one in machines
        )
        frozen = [one for one in FROZEN_WORTH if not (one == "bf16" and in_bf16)]
    if tight and model.frozen == "published" and "model.frozen" not in given:  # rounding again must save a fifth
        frozen += [
            one for one in FROZEN_WORTH if one in ROUNDED and BYTES_PER_PARAMETER[one] < 0.8 * model.published_bytes
        ]
    if tight and not local.activation_checkpointing and "local.activation_checkpointing" not in given:
        recomputes.append("auto" if all(machine.box and machine.card for machine in machines) else True)
    # An exact codec is asked for, or the default of a cluster. Only the internet's 8 bits are the plan's to replace.
    has_codec = not codec_method(config.codec.name).has_code_types or any(key.startswith("codec.") for key in given)
    if model.is_pretrained and model.hidden_size >= TRANSFORM_WIDTH and len(machines) > 1 and not has_codec:
        transform = replace(config.codec, name="transform", ratio=float(UNCALIBRATED_RATIO))
        codecs += [replace(transform, bits=TWO_STAGE_BITS)] * tight + [transform]
    for kind, again, codec in product(frozen, recomputes, codecs):
        sections = replace(model, frozen=kind), replace(local, activation_checkpointing=again)
        worth = (
            FROZEN_WORTH.get(kind, 1.0) * OTHER_WORTH ** bool(again) * TRANSFORM_WORTH ** (codec is not config.codec)
        )
        worth *= TWO_STAGE_WORTH ** (codec.bits != config.codec.bits)
        variant = replace(config, model=sections[0], local=sections[1], codec=codec)
        if len(frozen) > 1:
            worth *= math.sqrt(max(1.0, READING_TOKENS_PER_S / computing_tokens_per_s(variant, machines)))
        yield variant, worth


def fitted(
    config: RunConfig,
    machines: Sequence[PlannedParticipant],
    given: Collection[str],
    seconds: Callable[[RunConfig], float],
    longest: float = math.inf,
) -> RunConfig:
    """Return the best variant of a config, or the one that needs the least memory if none fits.

    `seconds` returns how long a step takes with a config, and infinity if it does not fit. Variants with which it
    takes more than `longest` count only if all do.
    """
    choices = list(variants(config, machines, given))
    if len(choices) == 1 and not is_tight(config, machines):
        return config
    timed = [(one, seconds(one), worth) for one, worth in choices]
    best, step_s, _ = min(timed, key=lambda one: (one[1] > longest, one[1] * one[2]))
    if step_s < math.inf:
        return best
    least = choices[-1][0]
    is_open = not config.train.max_in_flight and "train.max_in_flight" not in given
    return replace(least, train=replace(least.train, max_in_flight=FEWEST_IN_FLIGHT)) if is_open else least


def chosen_settings(config: RunConfig, chosen: RunConfig) -> dict[str, str]:
    """Return the settings that were chosen, by key, as a command line has them."""
    values = {key: attrgetter(key)(chosen) for key in (*EFFECTS, *FOLLOWING)}
    changed = {key: value for key, value in values.items() if value != attrgetter(key)(config)}
    return {key: str(value).lower().removesuffix(".0") for key, value in changed.items()}


def choice_sentence(config: RunConfig, chosen: RunConfig) -> str:
    """Return what was chosen and what it does; empty if nothing was."""
    found = chosen_settings(config, chosen)
    parts = [f"{key}={found[key]} ({effect})" for key, effect in EFFECTS.items() if key in found]
    return f"Chosen for these machines: {'; '.join(parts)}." if parts else ""
