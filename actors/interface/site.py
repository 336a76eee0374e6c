"""A site's role and permissions in a run. Commands differ only in the `Site` that their settings make."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from actors.interface.config import MeshConfig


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


@dataclass(frozen=True, kw_only=True)
class Site:
    """Who a site is, whom it calls, what it may do, and whether it trains or serves."""

    folder: Path
    """Where its keys outlive the command. A site that `starts_all` has no such folder."""
    names: tuple[str, ...]
    """The names of its participants. If there are none, it starts all that the run begins with."""
    contacts: tuple[str, ...]
    """The addresses at which it looks for other sites, unless an invitation names them."""
    is_invited: bool
    """The roster in its folder has an address for each participant."""
    starts_all: bool
    """It makes the run's keys and starts all first participants, so no other site has to agree with its choices."""
    founds: bool
    """The run begins with its participants, whose stages the owner has signed."""
    chooses_start: bool
    """It chooses the first checkpoint, the timeline and the trustees. Otherwise its settings already name them."""
    manages: bool
    """It may stop the run for all, and it looks after the store. Those who came with a ticket do neither."""
    returns: bool
    """The same command brings it back into the same run, and continues its report."""
    on_signal: OnSignal
    trains: bool
    """Whether the run trains; False if the run only answers requests."""

    @classmethod
    def of(cls, mesh: MeshConfig, *, trains: bool = True) -> Site:
        """Return the site that these settings describe."""
        has_ticket = mesh.has_ticket or mesh.joins or bool(mesh.trusted_decision)
        return cls(
            folder=Path(mesh.invitation_dir),
            names=tuple(mesh.participants),
            contacts=tuple(mesh.contacts),
            is_invited=bool(mesh.invitation_dir) and not mesh.contacts,
            starts_all=not mesh.invitation_dir,
            founds=not mesh.joins,
            chooses_start=not (has_ticket or mesh.hosted),
            manages=not has_ticket,
            returns=has_ticket or mesh.hosted,
            on_signal=OnSignal.GO_AWAY if mesh.hosted else OnSignal.LEAVE if has_ticket else OnSignal.STOP_RUN,
            trains=trains,
        )

    @property
    def has_roster(self) -> bool:
        """Whether its folder has a list of the run's first participants."""
        return self.is_invited or (self.founds and not self.starts_all)

    def ends_run(self, *, failed: bool) -> bool:
        """Whether the run ends for all with this site's driver. If one of several sites fails, the others go on."""
        return self.on_signal is OnSignal.STOP_RUN and (self.starts_all or not failed)
