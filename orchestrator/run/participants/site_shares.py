"""Sites as groups with one share of the model, and what a resumed run knows of earlier shares."""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from actors.membership.view import Member
from actors.run_events.base import RunEvent
from actors.run_events.shares import HoldingsForgotten, SiteAboveShare
from actors.transport.connections.address import split_address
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
_NAME = re.compile("[a-z0-9][a-z0-9_-]{0,31}")


def site_group(name: str) -> str:
    """Return the group of a site that the owner has named. Raises ConfigError."""
    if not _NAME.fullmatch(name):
        raise ConfigError(f"--site: {name!r} cannot name a site. Use up to 32 small letters, digits, - and _.")
    return f"site-{name}"


def cluster_group(config: RunConfig) -> str:
    """Return the group of the participants that a driver starts without an invitation; empty for none."""
    return CLUSTER if config.layout.group_sites else ""


def invited_groups(config: RunConfig, addresses: Sequence[str], sites: Sequence[str]) -> list[str]:
    """Return the group of each invited participant: its site, by default its host. Raises ConfigError."""
    if sites and len(sites) != len(addresses):
        raise ConfigError(f"--site was given {len(sites)} times. Give it once for each --address, or not at all.")
    if sites:
        return [site_group(name) for name in sites]
    hosts = (split_address(address)[0].lower().encode() for address in addresses)
    names = [hashlib.blake2b(host, digest_size=4).hexdigest() for host in hosts]  # reports are shared, addresses not
    return [site_group(name) if config.layout.group_sites else "" for name in names]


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


def keep_old_stages(
    model: LayerShares, before: Sequence[Holding], groups: Mapping[str, str], stages: Sequence[int]
) -> list[int]:
    """Return the stages in the order in which these keys get them: as given, unless another order gives less away.

    Args:
        model: with the new layout.
        before: what was held in earlier runs.
        groups: key -> its group, empty for none.
        stages: to hand out, one for each key.
    """

    def shares(order: Sequence[int]) -> list[float]:
        held = Holdings(before)
        for (key, group), stage in zip(groups.items(), order, strict=True):
            held.add(key, group, held.of(key) | model.layers([stage]))
        by_key = [model.share(held.of(key)) for key in groups]
        return sorted([*by_key, *(model.share(held.of(group or key)) for key, group in groups.items())], reverse=True)

    old = Holdings(before)
    free = Counter(stages)
    chosen = dict[str, int]()
    gains = [
        (model.share(model.layers([stage]) - old.of(key)) / model.share(model.layers([stage])), number, stage, key)
        for number, key in enumerate(groups)
        for stage in free
    ]
    for _, _, stage, key in sorted(gains):
        if key not in chosen and free[stage]:
            chosen[key] = stage
            free[stage] -= 1
    return min(list(stages), [chosen[key] for key in groups], key=shares) if before else list(stages)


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


def invitation_notes(config: RunConfig, members: Sequence[Member], sites: Sequence[str]) -> list[str]:
    """Return a sentence for each site to which an invitation gives more than its share."""
    before: Sequence[Holding] = ()
    with contextlib.suppress(ConfigError):
        before = held_before(config)
    by_site: dict[str, list[Member]] = {}
    for member, group in zip(members, invited_groups(config, [one.address for one in members], sites), strict=True):
        by_site.setdefault(group or member.peer_id, []).append(member)
    notes = []
    for group, site in by_site.items():
        if note := site_note(config, before, {one.peer_id: one.stage for one in site}, group):
            notes.append(f"Site of {', '.join(one.name for one in site)}: {note.sentence}.")
    return notes
