"""A site's role and permissions in a run. Commands differ only in the `Site` that their settings make."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from actors.interface.config import MeshConfig
from checkpoint.config import CheckpointConfig
from sharding.config import LayoutConfig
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


class Entry(Enum):
    """How a site's participants get their certificates and their stages."""

    LAUNCH = auto()
    """The site makes the run's keys and starts all first participants, so nobody has to agree with its choices."""
    INVITATION = auto()
    """`tessera invite` has issued their tickets before the run. The roster has each founder's stage and address."""
    NOTICE = auto()
    """They have redeemed tickets, and the owner has since signed a roster with their stages, but without addresses."""
    TICKET = auto()
    """They have redeemed tickets to a run that is under way, which assigns their stages."""


class SiteRole(Enum):
    """What a site is to its run. Its rights, and the meaning of a signal, follow from that."""

    OPERATOR = auto()
    """The run begins and ends with this site's command."""
    PARTNER = auto()
    """One of several invited sites, which wait for each other. Only `tessera stop` ends their run."""
    HOST = auto()
    """The host of a run that outlives its processes, as a club's does."""
    MEMBER = auto()
    """Any other site of such a run."""
    GUEST = auto()
    """It has come with a ticket, and the run goes on without it."""


@dataclass(frozen=True, kw_only=True)
class Site:
    """The participants that one command runs: how they come into the run, and what the command may do there."""

    entry: Entry
    role: SiteRole
    folder: Path
    """Where its keys outlive the command. A site that `starts_all` has no such folder."""
    names: tuple[str, ...]
    """The names of its participants. If there are none, it starts all that the run begins with."""
    contacts: tuple[str, ...]
    """The addresses at which it looks for other sites, unless an invitation names them."""
    trains: bool
    """Whether the run trains; False if the run only answers requests."""

    @classmethod
    def of(cls, mesh: MeshConfig, *, trains: bool = True, awaited: int = 0) -> Site:
        """Return the site that these settings describe. `awaited` is what `awaited_founders` returns."""
        entry = _entry(mesh)
        if mesh.has_ticket or mesh.joins or mesh.trusted_decision:
            role = SiteRole.MEMBER if mesh.hosted else SiteRole.GUEST
        elif mesh.hosted:
            role = SiteRole.HOST
        elif entry is Entry.INVITATION and trains and 0 < len(set(mesh.participants)) < awaited:
            role = SiteRole.PARTNER
        else:
            role = SiteRole.OPERATOR
        return cls(
            entry=entry,
            role=role,
            folder=Path(mesh.invitation_dir),
            names=tuple(mesh.participants),
            contacts=tuple(mesh.contacts),
            trains=trains,
        )

    @property
    def starts_all(self) -> bool:
        """Whether it launches the whole run; see `Entry.LAUNCH`."""
        return self.entry is Entry.LAUNCH

    @property
    def is_invited(self) -> bool:
        """Whether its folder is one that `tessera invite` has written."""
        return self.entry is Entry.INVITATION

    @property
    def has_roster(self) -> bool:
        """Whether its folder has a list of the run's first participants."""
        return self.entry in (Entry.INVITATION, Entry.NOTICE)

    @property
    def founds(self) -> bool:
        """Whether the run begins with its participants, whose stages the owner has signed."""
        return self.entry is not Entry.TICKET

    @property
    def manages(self) -> bool:
        """Whether it may stop the run for all, and looks after the store."""
        return self.role not in (SiteRole.MEMBER, SiteRole.GUEST)

    @property
    def chooses_start(self) -> bool:
        """Whether it chooses the first checkpoint, the timeline and the trustees. Otherwise its settings name them."""
        return self.role in (SiteRole.OPERATOR, SiteRole.PARTNER)

    @property
    def returns(self) -> bool:
        """Whether the same command brings it back into the same run, and continues its report."""
        return not self.chooses_start

    @property
    def is_awaited(self) -> bool:
        """Whether other invited sites wait for it while it is away."""
        return self.role is SiteRole.PARTNER

    @property
    def on_signal(self) -> OnSignal:
        """What Ctrl+C and SIGTERM mean here, unless the user chooses otherwise."""
        match self.role:
            case SiteRole.OPERATOR:
                return OnSignal.STOP_RUN
            case SiteRole.GUEST:
                return OnSignal.LEAVE
            case SiteRole.PARTNER | SiteRole.HOST | SiteRole.MEMBER:
                return OnSignal.GO_AWAY

    def ends_run(self, *, failed: bool) -> bool:
        """Whether the run ends for all with this site's driver. If one of several sites fails, the others go on."""
        return self.on_signal is OnSignal.STOP_RUN and (self.starts_all or not failed)


def _entry(mesh: MeshConfig) -> Entry:
    if not mesh.invitation_dir:
        return Entry.LAUNCH
    if mesh.joins:
        return Entry.TICKET
    return Entry.NOTICE if mesh.contacts else Entry.INVITATION


def has_one_owner(site: Site, layout: LayoutConfig, checkpoint: CheckpointConfig) -> bool:
    """Whether a run begins on one user's machines alone, who need not hear who else could read its model."""
    return site.starts_all and not layout.reserved_stages and not checkpoint.is_sealed
