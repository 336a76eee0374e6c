"""The layouts with fewer stages in which a run may go on: which ones it allows, their speed, and whether they fit.

`Layouts` uses them when the cluster has too few nodes for the *full* layout, which the user has asked for. The config
of a smaller layout keeps the user's settings in `checkpoint.full_layout`, so that the run can return to them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace

from actors.interface.shard_needs import counted
from actors.shards.memory_fit import FreeMemory, shortage
from orchestrator.config.checks import check, with_model_share
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.cluster.machines import Machine
from orchestrator.run.elastic.resizing import Size
from orchestrator.run.preparation.survey import placed
from sharding.codecs.formats import codec_method
from sharding.plan.flops import forward_flops
from sharding.plan.partition import partition
from sharding.plan.steering import MODEL_SHARE
from sharding.train_config import LostStagePolicy

GIB = 1 << 30
CHANGED = ("stages", "layers_per_stage", "replicas", "max_replicas", "max_model_share")
"""The settings of `layout` that a smaller layout replaces."""


def full_layout(config: RunConfig) -> RunConfig:
    """Return the config of a launch with the layout that its user has asked for."""
    if not config.checkpoint.full_layout:
        return config
    layout = replace(config.layout, **config.checkpoint.full_layout)
    return replace(config, layout=layout, checkpoint=replace(config.checkpoint, full_layout={}))


def why_stages_are_fixed(config: RunConfig) -> str:
    """Return the setting with which other stages would train another model, or are forbidden; empty for none."""
    codec = config.codec
    compute_type = config.local.compute_type(config.model.dtype, has_bf16=True)
    wire_type = config.model.dtype if codec.dtype == "model" else codec.dtype
    reasons = {
        "codec.overrides names boundaries": bool(codec.overrides),
        f"codec.name={codec.name} changes what passes between stages": not codec_method(codec.name).sends_all_values,
        "values are rounded to bf16 between stages": (compute_type, wire_type) == ("fp32", "bf16"),
        "local steps would give another model": config.averaging.has_local_steps,
        "local.overrides names stages or participants": bool(config.local.overrides),
        "its live source exchanges rows and weights with these stages": config.data.is_live,
        "its checkpoints are sealed for these stages": config.checkpoint.is_sealed,
        "train.on_stage_lost=stop asks for these stages": config.train.on_stage_lost == LostStagePolicy.STOP,
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def with_stages(full: RunConfig, stages: int) -> RunConfig:
    """Return the config with one replica of each of fewer stages, which are cut evenly. Raises ConfigError."""
    asked = asdict(full.layout)
    layout = replace(full.layout, stages=stages, layers_per_stage=[], replicas=1, max_replicas=1)
    if MODEL_SHARE in full.checkpoint.unset:
        layout = replace(layout, auto_share=True)
    elif stages == 1 and layout.max_model_share < 1:
        raise ConfigError(f"layout.max_model_share={layout.max_model_share:g} forbids a single stage")
    rules = replace(full.checkpoint, full_layout={name: asked[name] for name in CHANGED})
    config = replace(full, layout=layout, checkpoint=rules)
    try:
        config = with_model_share(config)
    except ConfigError:
        raise ConfigError(
            f"layout.max_model_share={layout.max_model_share:g} forbids {counted(stages, 'stage')}"
        ) from None
    check(config)
    return config


def speed(full: RunConfig, stages: int) -> float:
    """Return the speed of fewer stages as a share of the full layout's. The slowest stage sets a pipeline's pace."""

    def slowest(count: int, layers: Sequence[int]) -> int:
        return max(
            forward_flops(full.model, stage, full.train.seq_len) for stage in partition(full.model, count, layers)
        )

    estimate = slowest(full.layout.stages, full.layout.layers_per_stage) / slowest(stages, [])
    # The user's layout always counts as faster. It may have reasons that FLOPs do not show.
    return min(estimate, 1 - 1 / (2 * full.layout.stages))


def fastest_smaller(
    full: RunConfig, counts: range, nodes: Sequence[Machine], memory: Mapping[str, FreeMemory]
) -> Size | str:
    """Return the fastest layout that fits, or else why none does. Of equally fast ones, it is that with fewest stages.

    Args:
        full: the config with the user's layout.
        counts: the numbers of stages to try. The nodes have room for so many participants.
        nodes: with the room that the run's own participants will leave.
        memory: of each of them, without those participants.
    """
    obstacles = {}
    for size in sorted((Size(stages, speed(full, stages)) for stages in counts), key=lambda size: -size.speed):
        try:
            obstacle = _memory_shortage(with_stages(full, size.stages), nodes, memory)
        except ConfigError as error:
            obstacle = str(error).rstrip(".")
        if not obstacle:
            return size
        obstacles[size.stages] = obstacle
    return obstacles[max(obstacles)] if obstacles else ""


def _memory_shortage(config: RunConfig, nodes: Sequence[Machine], memory: Mapping[str, FreeMemory]) -> str:
    if config.local.ignore_memory_estimate:
        return ""
    for node, group in placed(config, list(nodes)):
        if lack := shortage(group, memory[node]):
            place = "a GPU" if lack.place == "a GPU" else "a node"
            return (
                f"with {counted(config.layout.stages, 'stage')}, {place} would need {lack.needed / GIB:.1f} GiB, "
                f"and has {lack.free / GIB:.1f}"
            )
    return ""
