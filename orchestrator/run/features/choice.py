"""Chooses the features of a driver, and defines the small ones.

A *feature* is a job that the driver does beside launching and watching, through the hooks of `feature.py`. The driver
calls `features_of` once, before it connects to Ray.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from actors.interface.status import MeshStatus
from actors.participant.storage.state_dir import owner_folder_at
from actors.transport.security.identity import Owner
from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.working_folder import restore_working_folder
from orchestrator.run.control.kept_changes import ChangeKeeper
from orchestrator.run.features.extension import RUN_EXTENSIONS, kind_of_site
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.features.mirrored_checkpoints import CommonStore, MirroredCheckpoints
from orchestrator.run.features.profiler_traces import ProfilerTraces
from orchestrator.run.mirror.collecting import may_keep_on_nodes
from orchestrator.run.participants.voter_removal import removal_by_setting
from orchestrator.run.preparation.start_notes import layout_lines
from orchestrator.telemetry.records.genesis import Genesis
from sharding.extensions import Hook

_CATCHING_UP: Hook[Callable[[DriverContext], Feature]] = Hook("orchestrator", "catching_up", "CatchingUp")


def features_of(context: DriverContext) -> Iterator[Feature]:
    """Make the features that a run's settings ask for. Raises ConfigError.

    They come one by one, so that the driver can close the earlier ones if a later one is refused.
    """
    config = context.config
    site = config.site
    if context.has_attached:  # first, since other features begin at the report's newest step
        yield from (catching_up(context) for catching_up in _CATCHING_UP.all())
    yield StaysInFolder(context)
    if site.starts_all and site.trains:
        yield LayoutSummary(context)
    if config.telemetry.profile_steps and site.trains:
        yield ProfilerTraces(context)
    yield VoterRemoval(context)
    # A driver that attaches keeps its predecessor's choice. Otherwise only an existing cluster needs a mirror.
    is_mirrored = bool(config.checkpoint.copies) if context.has_attached else not context.has_own_cluster
    if is_mirrored and may_keep_on_nodes(config):
        yield MirroredCheckpoints(context)
    # The trustees of a sealed (encrypted) run and the contributors of an open run read the store themselves.
    has_other_readers = config.checkpoint.is_sealed or kind_of_run(config).admits_members
    needs_common_store = site.starts_all and site.trains and has_other_readers
    if needs_common_store and not (context.has_own_cluster or context.has_attached):
        yield CommonStore(context)
    for extension in RUN_EXTENSIONS.all():
        yield from extension.features(context)
    if config.checkpoint.url and site.trains and context.is_owner and kind_of_site(config).keeps_changes:
        yield KeptChanges(context)


class StaysInFolder(Feature):
    """Follows the working folder of a job when Ray unpacks it again."""

    def status(self, status: MeshStatus) -> None:
        """Return to the working folder, which any node that starts a participant may have replaced."""
        restore_working_folder()

    def ended(self) -> None:
        """Return to the working folder, which a node that was asked for its checkpoints may have replaced."""
        restore_working_folder()


class LayoutSummary(Feature):
    """Prints how the model is split into stages and replicas."""

    def opened(self) -> contextlib.AbstractContextManager[object]:
        """Print the layout before Ray is asked for anything."""
        for line in layout_lines(self.context.config):
            self.context.notify(line)
        return super().opened()


class VoterRemoval(Feature):
    """Removes lost voters, if a setting allows that."""

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Start to measure for how long voters have been lost."""
        self._remove_lost = removal_by_setting(config, self.context.actors, self.context.telemetry.report)

    def status(self, status: MeshStatus) -> None:
        """Remove the voters that have been lost for longer than the setting allows."""
        self._remove_lost(status)


class KeptChanges(Feature):
    """Orders a change of `tessera set` again if the run has ended before a checkpoint had it."""

    _keeper: ChangeKeeper | None = None

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Load the owner's key. A launch without a genesis has had none."""
        context = self.context
        if genesis is not None:
            owner = Owner.load(owner_folder_at(config.site, config.run_id))
            is_named = context.is_checkpoint_named
            self._keeper = ChangeKeeper(config, owner, context.notify, is_chosen=is_named, founders=genesis.signature)

    def status(self, status: MeshStatus) -> None:
        """Record new changes, and order a lost one again."""
        order = None if self._keeper is None else self._keeper.look(status)
        if order is not None:
            for actor in self.context.actors():
                actor.change_settings.remote(order)
