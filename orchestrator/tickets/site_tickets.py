"""From a site's tickets to the participants that it starts, whether it was invited, has joined, or is a club's member.

However a ticket has come, it ends up as a folder with a key, a certificate and the owner's certificate. What the site
knows of the run is its `site_roster`.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections import Counter
from pathlib import Path
from typing import override

from actors.interface.listen_address import ListenAddress
from actors.interface.spec import ParticipantSpec
from actors.membership.view import Member
from actors.participant.storage.stable_storage import has_begun
from actors.transport.security.identity import CERTIFICATE_ERRORS, chain_as_der
from actors.transport.security.vouchers import Voucher
from orchestrator.config.extension import kind_of_run
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.run.participants.founding import genesis_of
from orchestrator.run.participants.other_sites import Tickets
from orchestrator.run.participants.specs import participant_spec
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.tickets.addresses import checked_addresses, configured_address, invited_address
from orchestrator.tickets.roster import ROSTER, Roster, authorities_in, site_roster, unreadable


class SiteTickets(Tickets):
    """Gives the driver the functions below, for one config."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config

    @override
    def roster(self) -> Roster:
        return site_roster(self._config)

    @override
    def checked_roster(self) -> Roster:
        return checked_roster(self._config)

    @override
    def check_keeps_model(self) -> None:
        check_site_keeps_model(self._config)

    @override
    def data(self) -> RunData | None:
        return ticket_data(self._config)

    @override
    def listen_addresses(self) -> dict[str, ListenAddress]:
        return addresses_here(self._config, checked_roster(self._config))

    @override
    def addresses_to_call(self) -> list[str]:
        return addresses_to_call(self._config)

    @override
    def specs(self) -> list[ParticipantSpec]:
        return site_specs(self._config)

    @override
    def genesis(self) -> Genesis | None:
        return site_genesis(self._config)


def checked_roster(config: RunConfig) -> Roster:
    """Return the site's roster, once it is sure that the config and the tickets fit it. Raises ConfigError."""
    site = config.site
    roster = site_roster(config)
    if not site.has_roster:
        return roster
    if site.is_invited:
        try:
            checked_addresses([member.address for member in roster.members])
        except ValueError as error:
            raise unreadable(site.folder, error) from None
    if config.run_id not in ("", roster.run_id):
        raise ConfigError(
            f"run_id={config.run_id}, but {site.folder} is the invitation to run {roster.run_id}. Leave run_id "
            "out, or name another folder with mesh.invitation_dir."
        )
    if site.chooses_start:
        _check_layout(config, roster)
    if unknown := set(site.names) - {member.name for member in roster.members}:
        raise ConfigError(f"mesh.participants: {', '.join(sorted(unknown))} not found in {site.folder / ROSTER}.")
    here = addresses_here(config, roster)  # refuses a setting that does not fit the invitation
    if site.is_invited:  # the tickets of all other sites were checked when they were decoded
        for member in roster.members:
            if member.name in here:
                _check_ticket(site.folder / member.name, member, roster)
    return roster


def _check_layout(config: RunConfig, roster: Roster) -> None:
    """Check that the invitation has the participants of this config. Raises ConfigError."""
    layout = config.layout
    invited = Counter(member.stage for member in roster.members)
    if invited != {stage: layout.replicas + layout.holders_of(stage) for stage in range(layout.stages)}:
        holders = f", layout.holders={layout.holders}" if kind_of_run(config).admits_members else ""
        raise ConfigError(
            f"mesh.invitation_dir: {config.site.folder / ROSTER} was made for another layout ({len(roster.members)} "
            f"participants in {len(invited)} stages) than layout.stages={layout.stages}{holders} and "
            f"layout.replicas={layout.replicas}. Use the config with which it was made, or invite again."
        )


def _check_ticket(folder: Path, member: Member, roster: Roster) -> None:
    """Check a founder's ticket like a pasted one, so that no handshake has to fail first. Raises ConfigError."""
    ticket = roster.ticket_of(member.name)
    try:
        # The participant will show the certificates in its folder. That may be only on the node that Ray chooses.
        with contextlib.suppress(OSError):
            certificate, authority = (chain_as_der((folder / name).read_bytes()) for name in ("cert.pem", "ca.pem"))
            ticket = dataclasses.replace(ticket, authority=authority, voucher=Voucher(certificate, key=b""))
        if not ticket.authority:
            return
        ticket.check()
        if not ticket.is_for(member.peer_id) or (roster.signature and not roster.is_signed_by(ticket.authority_pem)):
            raise ValueError("it is of another participant or invitation")
    except ConfigError as error:
        raise ConfigError(f"mesh.invitation_dir: {folder}: {error}") from None
    except CERTIFICATE_ERRORS as error:
        raise ConfigError(f"mesh.invitation_dir: the ticket in {folder} is damaged ({error}). Copy it again.") from None


def check_site_keeps_model(config: RunConfig) -> None:
    """Raise ConfigError for an invited site without a store, unless earlier sites of the roster can save its stages.

    A site of a run that is under way may always come back.
    """
    if config.checkpoint.url or not (config.site.is_invited and config.site.chooses_start and config.site.trains):
        return
    members = checked_roster(config).members
    here = set(config.site.names or (member.name for member in members))
    first_of_stage = {member.stage: member.name for member in reversed(members)}
    if here.intersection(first_of_stage.values()) and not any(has_begun(config.site.folder / name, 0) for name in here):
        raise ConfigError(
            "This run would not keep its model: set checkpoint.url to a bucket or a folder that all sites share."
        )


def ticket_data(config: RunConfig) -> RunData | None:
    """Return what the site's tickets say about the run's data; None if the corpus decides. Raises ConfigError."""
    site = config.site
    if not site.is_invited:  # its config was filled from the ticket
        return RunData.of(config)
    roster = site_roster(config)
    data = roster.ticket_of(roster.members[0].name).data
    if data.vocab_size:
        return data
    if config.data.source == NO_CORPUS:
        raise unreadable(site.folder, "it does not describe the run's data")
    return None


def addresses_here(config: RunConfig, roster: Roster) -> dict[str, ListenAddress]:
    """Return where each participant of this site listens. Raises ConfigError."""
    names = config.site.names
    if not config.site.is_invited:
        return dict.fromkeys(names, configured_address(config.mesh))
    here = [member for member in roster.members if not names or member.name in names]
    return {member.name: invited_address(config.mesh, member, roster.members, alone=len(here) == 1) for member in here}


def addresses_to_call(config: RunConfig) -> list[str]:
    """Return the addresses at which the site's participants look for the others. Raises ConfigError."""
    return list(config.site.contacts) or [member.address for member in site_roster(config).members]


def site_specs(config: RunConfig) -> list[ParticipantSpec]:
    """Return the specs of the participants whose tickets this site has. Raises ConfigError."""
    roster = checked_roster(config)
    addresses = addresses_here(config, roster)
    replicas: Counter[int] = Counter()
    specs = []
    places = []
    for member in roster.members:
        places.append((member.name, member.stage, replicas[member.stage]))
        if member.name in addresses:
            folder = str(config.site.folder / member.name)
            address = addresses[member.name]
            stage = member.stage if member.stage >= 0 else None
            specs.append(participant_spec(config, member.name, stage, replicas[member.stage], folder, address))
        replicas[member.stage] += 1
    founders = tuple((member.peer_id, member.stage) for member in roster.members) if config.site.founds else ()
    return [dataclasses.replace(spec, founders=founders, places=tuple(places)) for spec in specs]


def site_genesis(config: RunConfig) -> Genesis | None:
    """Return what the site knows of the beginning of its run; see `genesis_of`. Raises ConfigError."""
    roster = site_roster(config)
    known = list(authorities_in(config.site.folder, roster.members))
    if not known:
        return None
    # A club's host may have changed, before this run or during it.
    authority = next(filter(roster.is_signed_by, known), known[0])
    return genesis_of(config, roster.members, authority, roster.signature)
