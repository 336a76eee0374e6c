"""Lists the settings that a training command may choose from its hardware, because the user has left them unset.

A loaded config has their plain defaults, which suit CPUs, and `checkpoint.unset` lists them. The driver chooses after
it has found the run's store, so a repeated command finds the same folder on any cluster. The intervals of saves follow
their cost while the run trains; see `actors.steps.shared.save_costs`.
"""

from __future__ import annotations

from collections.abc import Collection

from orchestrator.config.extension import kind_of_run
from orchestrator.config.invitation import invitation_of
from orchestrator.config.run_config import SLURM, RunConfig
from sharding.codecs.formats import codec_method
from sharding.local_config import SPLITS
from sharding.plan.steering import CHECKPOINT_INTERVAL, MODEL_SHARE, SNAPSHOT_INTERVAL

COMPUTE_TYPE = "local.dtype"
WIRE_TYPE = "codec.dtype"
COMPILE = "local.compile"
STAGES = "layout.stages"
REPLICAS = "layout.replicas"
RANKS = "local.data_parallel"
ZERO_STAGE = "local.zero_stage"
OF_THE_SPLIT = (*(f"local.{name}" for name in SPLITS), "local.sequence_parallel", ZERO_STAGE)
OF_THE_LAYOUT = (STAGES, REPLICAS, *OF_THE_SPLIT, MODEL_SHARE)


def unset_settings(command: str, config: RunConfig, given: Collection[str]) -> list[str]:
    """Return the keys that the driver may choose. `given` has the keys that the user has set.

    How much the driver may choose depends on the site:

    - A site that does not train, or does not choose the run's start (such as a guest), chooses nothing.
    - An invited site, or the driver of an open run (which strangers join), chooses only `local.compile` and
      `local.dtype`, which concern its own devices.
    - A site that starts all participants of any other run may also choose the dtype between stages and the intervals of
      saves. With `tessera train`, it may choose the layout, too.
    """
    site = config.site
    if command not in ("train", "simulate") or not (site.trains and site.chooses_start):
        return []
    if (invitation := invitation_of(config)) and invitation.has_fixed_defaults:
        return []
    is_open = kind_of_run(config).admits_members
    keys = [COMPILE]
    architecture = config.model.generic
    if "model.dtype" not in given and (architecture is None or architecture.takes_bf16):
        keys.append(COMPUTE_TYPE)
        # All participants must agree on the codec, so only a driver that sees all their devices may choose it.
        if site.starts_all and codec_method(config.codec.name).sends_all_values and not is_open:
            keys.append(WIRE_TYPE)
    has_strangers = is_open or config.consensus.liars  # a lying leader could stop all saves
    if site.starts_all and not (has_strangers or config.faults or config.churn):  # a scenario has to be repeatable
        keys.append(SNAPSHOT_INTERVAL)
        if not config.train.max_spike_rollbacks:  # what a rollback skips depends on which commits have a checkpoint
            keys.append(CHECKPOINT_INTERVAL)
    if command == "train" and site.starts_all and not is_open and _has_any_layout(config, given):
        keys += OF_THE_LAYOUT
    elif command == "train" and site.starts_all and not is_open:
        keys.append(MODEL_SHARE)  # it follows the stages, also if the run has to use fewer
        if _has_any_split(config, given):
            keys += OF_THE_SPLIT
    return [key for key in keys if key not in given]


def _has_any_split(config: RunConfig, given: Collection[str]) -> bool:
    """Return whether the driver may choose how a stage is split over ranks, when the stages are fixed.

    A config that names both stages and ranks is taken as it is.
    """
    names_ranks = any(f"local.{name}" in given for name in SPLITS) or config.local.overrides
    return not names_ranks and kind_of_run(config).has_equal_founders(config) and config.ray.address != SLURM


def _has_any_layout(config: RunConfig, given: Collection[str]) -> bool:
    """Return whether the driver may choose the stages: no setting names one, or depends on where they end.

    It never may in a Slurm job, whose nodes get their Ray cluster only later.
    """
    layout = config.layout
    names_stages = STAGES in given or (MODEL_SHARE in given and layout.max_model_share < 1)
    has_parts = layout.layers_per_stage or layout.spares
    has_overrides = config.local.overrides or config.codec.overrides
    method = codec_method(config.codec.name)
    has_plain_codec = method.sends_all_values or method.has_code_types
    return has_plain_codec and not (names_stages or has_parts or has_overrides) and config.ray.address != SLURM
