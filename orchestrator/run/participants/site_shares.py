"""Sites as groups with one share of the model, and what a resumed run knows of earlier shares."""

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
"""Keys and groups of earlier runs that decisions carry. They take a fifth of a message."""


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
        found = from_marks(stored_marks(store))
        promised = kind_of_run(config).promised_layers(config, store)
        found += from_marks(marks_of(promised))  # any member may have written their keys, which become file names
        with contextlib.suppress(NoCheckpointError):  # the same command begins a training run, and continues it
            found += in_manifest(load_manifest(store, settings.resumed) if settings.resumed else newest_good(store)[0])
    except CheckpointError as error:
        raise ConfigError(f"checkpoint.resume={settings.resume}: {error}") from None
    layers = config.model.num_layers + 2
    spans = [Holding(one.key, one.group, ((first, min(stop, layers)),)) for one in found for first, stop in one.spans]
    entries = _by_group(spans, lambda one: one.group == CLUSTER)  # its keys last for one run
    if len(entries) > MAX_REMEMBERED:
        entries = _by_group(entries, lambda one: bool(one.group))
    if len(entries) > MAX_REMEMBERED:
        report(HoldingsForgotten(len(entries) - MAX_REMEMBERED, MAX_REMEMBERED))
        largest = sorted(entries, key=lambda one: (not one.key.startswith(("site-", "delegate-")), -len(one.layers)))
        entries = tuple(sorted(largest[:MAX_REMEMBERED]))
    return entries


def _by_group(holdings: Sequence[Holding], merges: Callable[[Holding], bool]) -> tuple[Holding, ...]:
    """Return their union, in which some count only for their group."""
    return Holdings(Holding(one.group, "", one.spans) if merges(one) else one for one in holdings).entries


def site_note(
    config: RunConfig, before: Sequence[Holding], keys: Mapping[str, int], group: str = ""
) -> SiteAboveShare | None:
    """Return what a site has to be told if it gets more than its share. `keys`: peer id -> stage, -1 for none."""
    model = LayerShares.of(config.model, config.layout)
    stages = set(keys.values()) - {-1}
    groups = {group, *(one.group for one in before if one.key in keys)}
    layers = model.layers(stages) | Holdings(before).of(*groups, *keys)
    if not stages or (model.allows(layers) and not len(stages) == config.layout.stages > 1):
        return None
    return SiteAboveShare(model.share(layers), model.limit, len(stages), config.layout.stages)
