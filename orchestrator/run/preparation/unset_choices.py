"""Chooses the settings of `checkpoint.unset` from the cluster's hardware, or as the resumed run has chosen them.

`checkpoint.unset` lists the settings that the user has left to the driver, such as the layout, the dtypes and the
snapshots. The cluster is surveyed only if one of them needs it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace

from orchestrator.artifacts.saved.saved_settings import saved_values
from orchestrator.config.given import Given
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.unset import COMPILE, COMPUTE_TYPE, RANKS, STAGES, WIRE_TYPE
from orchestrator.run.checkpoints.resume import chosen_checkpoint
from orchestrator.run.cluster.address import ClusterUnreachableError
from orchestrator.run.preparation.gpu_defaults import gpu_lines, with_gpu_defaults, with_stored_choices
from orchestrator.run.preparation.layout_choice import with_layout
from orchestrator.run.preparation.snapshot_room import with_room_for_snapshots
from orchestrator.run.preparation.survey import Survey, has_large_snapshots
from sharding.plan.steering import MODEL_SHARE


def with_choices(config: RunConfig, survey: Callable[[], Survey], say: Callable[[str], None]) -> RunConfig:
    """Return the config with which the run starts, and say what was chosen. Call it once the store is known.

    A resumed run keeps its types. If it has chosen its layout, it does so again, since the cluster may have changed.

    Args:
        config: with its data and its store.
        survey: looks at the cluster. It is called at most once.
        say: called with each line for the user.
    """
    stored = _resumed_settings(config)
    if stored:
        # Only what the checkpoint's run has left unset stays so. The limit on the model's share is the exception: a
        # repeated command shows by itself whether it sets one, and a checkpoint need not say so.
        unset = [key for key in config.checkpoint.unset if key in (MODEL_SHARE, *stored["checkpoint.unset"])]
        config = replace(config, checkpoint=replace(config.checkpoint, unset=unset))
    keeps_types = bool(stored) and config.site.starts_all  # among several sites, the checkpoint may be another's
    if keeps_types:
        config = with_stored_choices(config, stored)
    chooses_layout = STAGES in config.checkpoint.unset or RANKS in config.checkpoint.unset
    chooses_types = not keeps_types and any(
        key in config.checkpoint.unset for key in (COMPUTE_TYPE, WIRE_TYPE, COMPILE)
    )
    if chooses_layout or chooses_types or has_large_snapshots(config):
        try:
            cluster = survey()
        except ClusterUnreachableError:  # the driver says so, unless the settings have a mistake
            return config
        if chooses_types:
            config = with_gpu_defaults(config, cluster)
        if chooses_layout:
            config, why = with_layout(config, cluster)
            if why:
                say(why)
        config = with_room_for_snapshots(config, cluster, say)
    for line in gpu_lines(config):
        say(line)
    return config


def _resumed_settings(config: RunConfig) -> Given:
    if config.checkpoint.resume and config.checkpoint.unset:
        with contextlib.suppress(ConfigError):  # there is none yet, or choosing the checkpoint says what is wrong
            manifest, _ = chosen_checkpoint(config, frozenset())
            return saved_values(manifest)
    return {}
