"""Gives the participants of an invited site one share of the model, and the stages that they know already."""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections import Counter
from collections.abc import Mapping, Sequence

from actors.membership.view import Member
from actors.transport.connections.address import split_address
from checkpoint.format.holdings import Holding, Holdings
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.participants.site_shares import held_before, site_note
from sharding.plan.layer_shares import LayerShares

_NAME = re.compile("[a-z0-9][a-z0-9_-]{0,31}")


def site_group(name: str) -> str:
    """Return the group of a site that the owner has named. Raises ConfigError."""
    if not _NAME.fullmatch(name):
        raise ConfigError(f"--site: {name!r} cannot name a site. Use up to 32 small letters, digits, - and _.")
    return f"site-{name}"


def invited_groups(config: RunConfig, addresses: Sequence[str], sites: Sequence[str]) -> list[str]:
    """Return the group of each invited participant: its site, by default its host. Raises ConfigError."""
    if sites and len(sites) != len(addresses):
        raise ConfigError(f"--site was given {len(sites)} times. Give it once for each --address, or not at all.")
    if sites:
        return [site_group(name) for name in sites]
    hosts = (split_address(address)[0].lower().encode() for address in addresses)
    names = [hashlib.blake2b(host, digest_size=4).hexdigest() for host in hosts]  # reports are shared, addresses not
    return [site_group(name) if config.layout.group_sites else "" for name in names]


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
