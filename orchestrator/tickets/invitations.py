"""Issues an invitation: a set of tickets, one for each founder of a run across several sites.

The owner signs the founders' keys before the run begins. So this also makes the keys, and redeems each ticket into a
folder that its site gets. `site_tickets.py` reads them, like those of any other site.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

from actors.membership.view import Member
from actors.transport.security.identity import Identity, Owner, chain_as_der
from actors.transport.security.vouchers import Voucher
from checkpoint.format.seal import OWNER
from orchestrator.artifacts.seals.sealed_run import invitation_entries
from orchestrator.config.extension import kind_of_run
from orchestrator.config.invitation import RunData, Sealing
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.started_model import pretrained_settings
from orchestrator.run.participants.founding import founding_signature
from orchestrator.run.participants.site_shares import held_before
from orchestrator.run.participants.specs import initial_specs
from orchestrator.tickets.addresses import checked_addresses
from orchestrator.tickets.roster import DECIDED_BY_DATA, ROSTER, Roster, read_roster, read_sealing, sealing_in
from orchestrator.tickets.site_groups import invited_groups, keep_old_stages
from orchestrator.tickets.ticket import Ticket
from sharding.plan.layer_shares import LayerShares

ONLY_OWN_PARTICIPANTS = "Nobody can be invited to a run with a live source: its rows reach only its own Ray cluster."


def invited_addresses(config: RunConfig, addresses: list[str]) -> list[str]:
    """Return the addresses of `--address`. Raises ConfigError unless each participant has a usable one."""
    specs = initial_specs(config)
    if len(addresses) != len(specs):
        holders = sum(spec.spare for spec in specs)
        order = f" The last {holders} are the holders, stage by stage." if holders else ""
        raise ConfigError(
            f"The run has {len(specs)} participants, but --address was given {len(addresses)} times.{order}"
        )
    try:
        return checked_addresses(addresses)
    except ValueError as error:
        raise ConfigError(f"--address: {error}.") from None


def write_invitation(config: RunConfig, folder: Path, addresses: list[str], sites: Sequence[str] = ()) -> list[Member]:
    """Create keys, tickets and the roster for participants to which others connect at `addresses`.

    `sites` names the site of each; by default, those of one host are one. For a resume, keys that the folder has
    already get the stages that they know, as far as possible.

    Raises ConfigError unless there is one usable and distinct `host:port` for each participant, and if the folder holds
    the invitation to another run.
    """
    if config.data.is_live:
        raise ConfigError(ONLY_OWN_PARTICIPANTS)
    specs = initial_specs(config)
    addresses = invited_addresses(config, addresses)
    if (folder / ROSTER).exists() and read_roster(folder, verify=False).run_id != config.run_id:
        raise ConfigError(f"{folder} holds the invitation to another run. Use --out to name another folder.")
    groups = invited_groups(config, addresses, sites)
    owner = Owner.load_or_create(folder / "owner")
    identities = [Identity.load_or_create(folder / spec.name) for spec in specs]
    stages = [spec.stage.index for spec in specs]
    with contextlib.suppress(ConfigError):  # the run says what is wrong with its store
        keys = [(identity.peer_id, group) for identity, group in zip(identities, groups, strict=True)]
        model = LayerShares.of(config.model, config.layout)
        before = held_before(config)
        computing = sum(not spec.spare for spec in specs)
        for role in (slice(computing), slice(computing, None)):  # a holder's machine may have no GPU
            stages[role] = keep_old_stages(model, before, dict(keys[role]), stages[role])
    members = [
        Member(identity.peer_id, spec.name, stage, address)
        for spec, identity, stage, address in zip(specs, identities, stages, addresses, strict=True)
    ]
    settings = {key: attrgetter(key)(config) for key in DECIDED_BY_DATA} | pretrained_settings(config.model)
    if config.train.columns:
        settings["train.columns"] = config.train.columns
    contacts = tuple((member.name, member.address) for member in members)
    authority = chain_as_der(owner.ca_pem)
    tickets: dict[str, str] = {}
    for member, identity, group in zip(members, identities, groups, strict=True):
        certificate = chain_as_der(owner.issue(identity.public_key, member.name, config.run_id, holder=group))
        credential = Voucher(certificate, key=b"")
        ticket = Ticket(config.run_id, member.name, settings, RunData.of(config), contacts, authority, credential)
        ticket.redeem(identity)
        tickets[member.name] = ticket.encode()
        kind_of_run(config).equip_founder(config, owner, identity.folder, len(tickets))
    signature = founding_signature(config.run_id, owner, members)
    Roster(config.run_id, tuple(members), signature, _sealing(config, folder, owner), tickets).write(folder)
    return members


def sealed_for_sites(config: RunConfig, folder: Path) -> RunConfig:
    """Return the config of an invitation, whose owner is the trustee unless it names others.

    Sites may still have the roster of an earlier, plain invitation in this folder. That run stays plain.
    """
    is_plain = (folder / ROSTER).exists() and read_sealing(folder) is None
    if config.checkpoint.is_sealed or is_plain:
        return config
    return replace(config, checkpoint=replace(config.checkpoint, trustees=[OWNER]))


def _sealing(config: RunConfig, folder: Path, owner: Owner) -> Sealing | None:
    config = sealed_for_sites(config, folder)
    sealing = sealing_in(invitation_entries(config, owner.ca_pem))
    if sealing is None:
        return None
    # For sites whose configs name no trustees.
    return replace(sealing, trustees=tuple(config.checkpoint.trustees), threshold=config.checkpoint.threshold)
