"""Defines `Feature`, the base class of the jobs that a driver does beside launching and watching participants.

Examples are fetching profiler traces and mirroring checkpoints. A feature overrides the hooks that it needs, and the
driver calls each hook on all features, so it need not know any of them. `choice.py` makes a run's features.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from actors.interface.status import MeshStatus
from actors.participant.storage.state_dir import owner_folder_at
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.config.run_config import RunConfig
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.telemetry.telemetry import Telemetry

if TYPE_CHECKING:  # it imports Ray, which a command must not do before it has set the token of the run's cluster
    from orchestrator.run.participants.launcher import LaunchedParticipant


@dataclass(frozen=True)
class DriverContext:
    """What a driver shares with its features."""

    config: RunConfig
    """The run's config, with the exact checkpoint that it begins with."""
    folder: Path
    """The folder of the report."""
    telemetry: Telemetry
    notify: Callable[[str], None]
    """Called with each line that the user should see."""
    participants: list[LaunchedParticipant] = field(default_factory=list)
    """The participants of this site. The driver keeps the list up to date."""
    is_checkpoint_named: bool = False
    """Whether the user has named the checkpoint to resume from."""
    has_attached: bool = False
    """Whether this driver has taken the place of a dead one."""
    has_own_cluster: bool = True
    """Whether the Ray cluster begins and ends with this run."""

    @property
    def is_owner(self) -> bool:
        """Whether this site has the owner's key. Of sites with one config, only that one publishes and evaluates."""
        site = self.config.site
        return site.starts_all or (owner_folder_at(site, self.config.run_id) / "owner.key").exists()

    def actors(self) -> list[Any]:
        """Return the MeshActors of this site."""
        return [participant.actor for participant in self.participants]


class Feature:
    """One side job of a driver. The hooks are listed in the order in which the driver's main thread calls them.

    A feature keeps whatever has to last in files, because a replaced driver makes it anew while the run goes on.
    """

    def __init__(self, context: DriverContext) -> None:
        self.context = context

    def opened(self) -> contextlib.AbstractContextManager[object]:
        """Return a block that begins before Ray starts, and lasts while the run is watched. Raises ConfigError."""
        return contextlib.nullcontext()

    def connected(self) -> None:
        """Called when Ray is connected and the report files are open."""

    def prepared(self, config: RunConfig) -> None:
        """Called once the config has this site's part of the cluster. The next two hooks are called for each launch."""

    def before_launch(self, config: RunConfig) -> RunConfig:
        """Return the config with which participants are launched. Those of an earlier launch have ended."""
        return config

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Called when the participants run with this config, and again after a restart from an older checkpoint."""

    def commit(self, record: CommitRecord) -> None:
        """Called with each committed step."""

    def status(self, status: MeshStatus) -> None:
        """Called with the state of the run, about once a second."""

    def stopping(self) -> None:
        """Called when the driver begins to stop the run. The driver may be killed before the run has stopped."""

    def cut_short(self) -> None:
        """Called before the report is closed, if the driver has to end while its participants are still stopping."""

    def is_saving(self) -> bool:
        """Return whether a stop has to wait on, although the participants have stopped. It may take a moment."""
        return False

    def outcome_of_stop(self) -> str:
        """Called after a stop. If this feature has asked for it, return `finished` or raise RunFailedError."""
        return ""

    def finish(self) -> None:
        """Called when the run has trained its last step."""

    def detach(self, *, run_continues: bool) -> None:
        """Called just before the driver exits without any cleanup. No further hook follows."""

    def close(self) -> None:
        """Called before the driver ends its participants, even if an earlier hook has failed."""

    def released(self) -> None:
        """Called after the driver has ended its participants, while Ray is still connected."""

    def ended(self) -> None:
        """Called after the participants have ended, just before the report is closed."""
