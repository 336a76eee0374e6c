"""The first lines of a run, which confirm how it is split."""

from __future__ import annotations

from collections import defaultdict

from orchestrator.config.run_config import RunConfig
from orchestrator.run.participants.specs import initial_specs
from orchestrator.telemetry.format.layout import counted, describe_boundaries
from orchestrator.telemetry.format.text import layers
from sharding.devices import describe_ranks
from sharding.local_config import LocalConfig
from sharding.plan.partition import partition

MAX_STAGES_NAMED = 8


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
    for ranks, who in places.items():
        lines.append(f"{'Each participant' if len(places) == 1 else _named(who, layout.replicas)}: {ranks}.")
    lines.append(f"Codec between stages: {describe_boundaries(config.codec, layout.stages, config.model.dtype)}.")
    return lines


def _cut(config: RunConfig) -> str:
    stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
    if len(stages) > MAX_STAGES_NAMED:
        return f"with {', '.join(str(len(stage.layers)) for stage in stages)} layers"
    return " | ".join(layers(stage.first_layer, stage.last_layer, stage.embedding, stage.head) for stage in stages)


def _ranks(local: LocalConfig, config: RunConfig) -> str:
    """With `auto`, only the shards know their type. They name it when they are built."""
    compute_type = local.compute_type(config.model.dtype, has_bf16=False)
    text = f"{describe_ranks(local, compute_type)}, {compute_type}"
    if local.dtype == "auto":
        return f"{text} (bf16 and ZeRO {local.zero_stage_with('bf16')} on devices that are faster with bf16)"
    return text


def _named(places: list[tuple[int, int]], replicas: int) -> str:
    """Return whole stages and single replicas as `local.overrides` names them."""
    names = []
    for stage, replica in places:
        is_whole = all((stage, number) in places for number in range(replicas)) and replica < replicas
        names.append(f"stage-{stage}" if is_whole else f"stage-{stage}/{replica}")
    return ", ".join(dict.fromkeys(names))
