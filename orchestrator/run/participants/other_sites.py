"""Declares what a driver needs from its tickets in a run that spans several sites. An extension implements it.

A *site* is the participants that one command runs. A *ticket* admits one of them to a run that another machine owns,
and the *roster* lists the run's first participants, its *founders*. A driver that starts all participants itself has no
tickets.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Protocol

from actors.interface.listen_address import ListenAddress
from actors.interface.spec import ParticipantSpec
from actors.membership.view import Member
from orchestrator.config.invitation import INVITATION_DIR, RunData
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.participants.specs import initial_participants
from orchestrator.telemetry.records.genesis import Genesis
from sharding.extensions import Hook


class KnownMembers(Protocol):
    """What a site knows of a run before its participants start."""

    @property
    def run_id(self) -> str:
        """The id of the run."""

    @property
    def members(self) -> tuple[Member, ...]:
        """The run's founders. A site that joins later knows only its own participants and some addresses."""


class Tickets(Protocol):
    """The tickets of a site. All methods raise ConfigError."""

    def roster(self) -> KnownMembers:
        """Return the members, without comparing them with the config."""

    def checked_roster(self) -> KnownMembers:
        """Return the members, once it is sure that the config and the tickets fit them."""

    def check_keeps_model(self) -> None:
        """Refuse a site without a store, unless other sites can save its stages."""

    def data(self) -> RunData | None:
        """Return what the tickets say about the run's data; None if the corpus decides."""

    def listen_addresses(self) -> dict[str, ListenAddress]:
        """Return where each participant of this site listens."""

    def addresses_to_call(self) -> list[str]:
        """Return the addresses at which they look for the others."""

    def specs(self) -> list[ParticipantSpec]:
        """Return the specs of this site's participants."""

    def genesis(self) -> Genesis | None:
        """Return what the site knows of the beginning of its run; see `genesis_of`."""


Renewal = Callable[[Any], None]
"""Extends the tickets that are due. The driver calls it often, with a MeshActor that answers."""

_TICKETS: Hook[Callable[[RunConfig], Tickets]] = Hook("orchestrator", "site_tickets", "SiteTickets")
_RENEWAL: Hook[Callable[[RunConfig], Renewal]] = Hook("orchestrator", "renewals", "PeriodicRenewal")


def tickets_of(config: RunConfig) -> Tickets:
    """Return the tickets of a site that does not start the whole run."""
    return _TICKETS.require(INVITATION_DIR)(config)


def first_participants(config: RunConfig) -> list[str]:
    """Return the names of the participants that the run begins with, on all sites; none if that is not known here."""
    if config.site.starts_all:
        return [name for name, _, _ in initial_participants(config)]
    if config.site.founds:
        with contextlib.suppress(ConfigError):
            return [member.name for member in tickets_of(config).roster().members]
    return []


def ticket_renewal(config: RunConfig) -> Renewal:
    """Return the renewal for any site, since an owner may print tickets at any time. Without them it does nothing."""
    return _RENEWAL.one_or(_without_renewal)(config)


def _without_renewal(config: RunConfig) -> Renewal:
    return lambda actor: None
