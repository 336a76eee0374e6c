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
    is_awaited: bool = False
    """It is one of several invited sites, which wait for each other. Only a command ends their run."""

    @classmethod
    def of(cls, mesh: MeshConfig, *, trains: bool = True, awaited: int = 0) -> Site:
        """Return the site that these settings describe. `awaited` is what `awaited_founders` returns."""
        has_ticket = mesh.has_ticket or mesh.joins or bool(mesh.trusted_decision)
        is_invited = bool(mesh.invitation_dir) and not mesh.contacts
        has_others = 0 < len(set(mesh.participants)) < awaited
        is_awaited = is_invited and has_others and trains and not (has_ticket or mesh.hosted)
        on_signal = OnSignal.LEAVE if has_ticket else OnSignal.STOP_RUN
        if mesh.hosted or is_awaited:
            on_signal = OnSignal.GO_AWAY
        return cls(
            folder=Path(mesh.invitation_dir),
            names=tuple(mesh.participants),
            contacts=tuple(mesh.contacts),
            is_invited=is_invited,
            starts_all=not mesh.invitation_dir,
            founds=not mesh.joins,
            chooses_start=not (has_ticket or mesh.hosted),
            manages=not has_ticket,
            returns=has_ticket or mesh.hosted,
            on_signal=on_signal,
            trains=trains,
            is_awaited=is_awaited,
        )

    @property
    def has_roster(self) -> bool:
        """Whether its folder has a list of the run's first participants."""
        return self.is_invited or (self.founds and not self.starts_all)

    def ends_run(self, *, failed: bool) -> bool:
        """Whether the run ends for all with this site's driver. If one of several sites fails, the others go on."""
        return self.on_signal is OnSignal.STOP_RUN and (self.starts_all or not failed)


def has_one_owner(site: Site, layout: LayoutConfig, checkpoint: CheckpointConfig) -> bool:
    """Whether a run begins on one user's machines alone, who need not hear who else could read its model."""
    return site.starts_all and not layout.reserved_stages and not checkpoint.is_sealed
