"""Tracks how much of the model each site has seen, across resumes, so that the limit on its share still holds.

`layout.max_model_share` limits the layers that one participant may ever hold. The participants of one site can count
together, as a *group*. A `Holding` lists the layers that one *key* (a participant's peer id) or group has held. At a
launch, `held_before` reads the earlier runs' holdings from the store, and `site_note` warns a site that exceeds its
share.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence

from actors.run_events.base import RunEvent
from actors.run_events.shares import HoldingsForgotten, SiteAboveShare
from checkpoint.catalog import newest_good
from checkpoint.format.errors import CheckpointError, NoCheckpointError
from checkpoint.format.holdings import Holding, Holdings
from checkpoint.load import load_manifest
from checkpoint.storage.holding_marks import from_marks, in_manifest, marks_of, stored_marks
from checkpoint.storage.store import Store
from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.plan.layer_shares import LayerShares

CLUSTER = "site-cluster"
"""The group of all participants that one driver starts without an invitation."""
MAX_REMEMBERED = 1500
"""The most holdings of earlier runs that are kept. Decisions carry them, and this many take a fifth of a message."""


def cluster_group(config: RunConfig) -> str:
    """Return the group of the participants that a driver starts without an invitation; empty for none."""
    return CLUSTER if config.layout.group_sites else ""


def held_before(config: RunConfig, report: Callable[[RunEvent], None] = lambda event: None) -> tuple[Holding, ...]:
    """Return what was held in the runs that this one resumes, also after its checkpoint. Raises ConfigError.

    Before the launcher has chosen the checkpoint, the newest good one counts.
    """
    settings = config.checkpoint
    if not settings.resume or not config.site.founds:
        return ()
    try:
        store = Store.open(settings.resume)
        # Holdings come from three places: *marks* (files in the store whose names record a holding), the layers that
        # the kind of run has promised to members, and the checkpoint's manifest.
        holdings = from_marks(stored_marks(store))
        promised = kind_of_run(config).promised_layers(config, store)
        holdings += from_marks(marks_of(promised))  # any member may have written their keys, which become file names
        with contextlib.suppress(NoCheckpointError):  # the same command begins a training run, and continues it
            holdings += in_manifest(
                load_manifest(store, settings.resumed) if settings.resumed else newest_good(store)[0]
            )
    except CheckpointError as error:
        raise ConfigError(f"checkpoint.resume={settings.resume}: {error}") from None
    layers = config.model.num_layers + 2  # with the embedding and the head
    spans = [
        Holding(holding.key, holding.group, ((first, min(stop, layers)),))
        for holding in holdings
        for first, stop in holding.spans
    ]
    # A cluster's keys last for only one run, so just its group is remembered. If there are still too many entries,
    # do the same for all groups, and then keep the groups and the largest holdings.
    entries = _by_group(spans, lambda holding: holding.group == CLUSTER)
    if len(entries) > MAX_REMEMBERED:
        entries = _by_group(entries, lambda holding: bool(holding.group))
    if len(entries) > MAX_REMEMBERED:
        report(HoldingsForgotten(len(entries) - MAX_REMEMBERED, MAX_REMEMBERED))
        largest = sorted(
            entries, key=lambda holding: (not holding.key.startswith(("site-", "delegate-")), -len(holding.layers))
        )
        entries = tuple(sorted(largest[:MAX_REMEMBERED]))
    return entries


def _by_group(holdings: Sequence[Holding], merges: Callable[[Holding], bool]) -> tuple[Holding, ...]:
    """Return the union of holdings. Those for which `merges` is true are filed under their group, without their key."""
    return Holdings(
        Holding(holding.group, "", holding.spans) if merges(holding) else holding for holding in holdings
    ).entries


def site_note(
    config: RunConfig, before: Sequence[Holding], keys: Mapping[str, int], group: str = ""
) -> SiteAboveShare | None:
    """Return what a site has to be told if it gets more than its share. `keys`: peer id -> stage, -1 for none."""
    model = LayerShares.of(config.model, config.layout)
    stages = set(keys.values()) - {-1}
    groups = {group, *(holding.group for holding in before if holding.key in keys)}
    layers = model.layers(stages) | Holdings(before).of(*groups, *keys)
    has_all_stages = len(stages) == config.layout.stages > 1
    if not stages or (model.allows(layers) and not has_all_stages):
        return None
    return SiteAboveShare(model.share(layers), model.limit, len(stages), config.layout.stages)
