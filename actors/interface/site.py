"""Describes a site's role and permissions in a run.

A *site* is the set of participants that one command runs, such as `tessera train` or `tessera join`. Commands differ
only in the `Site` that `Site.of` derives from their settings. It says how the participants enter the run, whether the
command may stop the run for all, and what Ctrl+C does. A *ticket* is the credential that admits another site.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from actors.interface.config import MeshConfig
from checkpoint.config import CheckpointConfig
from sharding.config import LayoutConfig
from sharding.extensions import Hook
from sharding.train_config import LostStagePolicy, TrainConfig


class OnSignal(Enum):
    """What Ctrl+C and SIGTERM mean at a site."""

    STOP_RUN = auto()
    """The run ends for all, after a last checkpoint."""
    LEAVE = auto()
    """Its participants give up their stages, as soon as others have them."""
    GO_AWAY = auto()
    """Its participants save their state and end. They keep their stages, and are expected back."""
    DETACH = auto()
    """Only the command ends, and its participants go on. A user at a terminal can choose this."""


def awaited_founders(layout: LayoutConfig, train: TrainConfig) -> int:
    """Return the number of a run's first participants; 0 if the run would end without them, and not wait."""
    return 0 if train.on_stage_lost == LostStagePolicy.STOP else layout.founders


@dataclass(frozen=True, kw_only=True)
class SiteRole:
    """What a site may do in its run. The core has the three roles below, and an extension may supply others."""

    on_signal: OnSignal
    manages: bool = False
    """Whether it may stop the run for all, and looks after the store."""
    chooses_start: bool = False
    """Whether it chooses the first checkpoint, the timeline and the trustees. Otherwise its settings name them."""
    is_awaited: bool = False
    """Whether other invited sites wait for it while it is away."""
    has_sealed_store: bool = True
    """Whether it has a place for checkpoints in a sealed run."""


OPERATOR = SiteRole(on_signal=OnSignal.STOP_RUN, manages=True, chooses_start=True)
"""The run begins and ends with this site's command."""
PARTNER = SiteRole(on_signal=OnSignal.GO_AWAY, manages=True, chooses_start=True, is_awaited=True)
"""One of several invited sites, which wait for each other. Only `tessera stop` ends their run."""
GUEST = SiteRole(on_signal=OnSignal.LEAVE, has_sealed_store=False)
"""A site that has come with a ticket. The run goes on without it."""

_OTHER_ROLE: Hook[Callable[[MeshConfig, SiteRole], SiteRole]] = Hook("actors", "site_hooks", "role_instead_of")


@dataclass(frozen=True, kw_only=True)
class Site:
    """The participants that one command runs: how they come into the run, and what the command may do there."""

    role: SiteRole
    starts_all: bool
    """Whether it makes the run's keys and launches all first participants. Every other site has tickets."""
    founds: bool
    """Whether the run begins with its participants, whose stages the owner has signed."""
    folder: Path
    """Where its redeemed tickets outlive the command. A site that `starts_all` has no such folder."""
    names: tuple[str, ...]
    """The names of its participants. If there are none, it starts all that the run begins with."""
    contacts: tuple[str, ...]
    """The addresses at which it looks for other sites, unless an invitation names them."""
    trains: bool
    """Whether the run trains; False if the run only answers requests."""

    @classmethod
    def of(cls, mesh: MeshConfig, *, trains: bool = True, awaited: int = 0) -> Site:
        """Return the site that these settings describe. `awaited` is what `awaited_founders` returns."""
        is_invited = bool(mesh.invitation_dir) and not mesh.contacts
        if mesh.has_ticket or mesh.joins or mesh.trusted_decision:
            role = GUEST
        elif is_invited and trains and 0 < len(set(mesh.participants)) < awaited:
            role = PARTNER
        else:
            role = OPERATOR
        for role_instead_of in _OTHER_ROLE.all():
            role = role_instead_of(mesh, role)
        return cls(
            role=role,
            starts_all=not mesh.invitation_dir,
            founds=not (mesh.invitation_dir and mesh.joins),
            folder=Path(mesh.invitation_dir),
            names=tuple(mesh.participants),
            contacts=tuple(mesh.contacts),
            trains=trains,
        )

    @property
    def has_roster(self) -> bool:
        """Whether its folder has a list of the run's first participants."""
        return self.founds and not self.starts_all

    @property
    def is_invited(self) -> bool:
        """Whether its tickets are those of `tessera invite`, so that it has a config and a fixed address of its own."""
        return self.has_roster and not self.contacts

    @property
    def gathers(self) -> bool:
        """Whether its run has yet to be founded by those who come, so that neither stages nor names are known."""
        return self.starts_all and self.manages and not self.chooses_start

    @property
    def manages(self) -> bool:
        """See `SiteRole.manages`."""
        return self.role.manages

    @property
    def chooses_start(self) -> bool:
        """See `SiteRole.chooses_start`."""
        return self.role.chooses_start

    @property
    def returns(self) -> bool:
        """Whether the same command brings it back into the same run, and continues its report."""
        return not self.chooses_start

    @property
    def is_awaited(self) -> bool:
        """See `SiteRole.is_awaited`."""
        return self.role.is_awaited

    @property
    def on_signal(self) -> OnSignal:
        """What Ctrl+C and SIGTERM mean here, unless the user chooses otherwise."""
        return self.role.on_signal

    def ends_run(self, *, failed: bool) -> bool:
        """Whether the run ends for all with this site's driver. If one of several sites fails, the others go on."""
        return self.on_signal is OnSignal.STOP_RUN and (self.starts_all or not failed)


def has_one_owner(site: Site, checkpoint: CheckpointConfig) -> bool:
    """Whether a run begins on one user's machines alone, and has no trustees."""
    return site.starts_all and not checkpoint.is_sealed
