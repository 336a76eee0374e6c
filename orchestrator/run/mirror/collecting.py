"""Brings into the driver's folder what launches that have ended have left on the nodes, and then deletes it there.

Without a shared store, checkpoints lie on the nodes' own disks, and the mirror (`actor.py`) copies them to the driver's
folder. A *launch* is one start of all participants, and `checkpoint.copies` names its files on the nodes. The driver
calls `collect_checkpoints` when it ends a launch. `collect_before_start` recovers what an earlier command has left.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from actors.participant.storage.node_folders import run_of
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.storage.run_claims import read_claims
from checkpoint.storage.urls import local_path
from orchestrator.artifacts.saved.choice import MODELS
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.own_training import is_same_training
from orchestrator.run.checkpoints.store_choice import is_last_checkpoint
from orchestrator.run.checkpoints.store_claim import why_in_use
from orchestrator.run.cluster.address import ClusterUnreachableError
from orchestrator.run.cluster.connection import connect_driver, disconnect
from orchestrator.run.ending.interrupts import handlers_kept
from orchestrator.run.local.running_clusters import is_local_cluster
from orchestrator.run.mirror.control import CopyLines, end_mirror, mirrored_launches, wait_for_mirror
from orchestrator.run.mirror.copying import LaunchCopies, Source, find_sources
from orchestrator.run.mirror.disks import Disk, live_nodes, participant_actors


def may_keep_on_nodes(config: RunConfig) -> bool:
    """Whether checkpoints may stay on the nodes: only in a plain run, on a cluster that may have other nodes.

    Trustees, other sites and the contributors of an open run need a common store.
    """
    if is_local_cluster(config.ray.address or os.environ.get("RAY_ADDRESS", "")):
        return False
    return config.site.starts_all and not (config.checkpoint.is_sealed or kind_of_run(config).admits_members)


def own_folder(config: RunConfig) -> str:
    """Return the path of `checkpoint.url`; empty if that is no folder."""
    return local_path(config.checkpoint.url) or ""


def collect_checkpoints(config: RunConfig, notify: Callable[[str], None], end: Callable[[], object]) -> None:
    """End a launch, and bring its newest whole checkpoint from the nodes that answer into the driver's folder.

    If the nodes keep none, this only calls `end`. A checkpoint that the folder does not take stays on the nodes.

    Args:
        config: of the run, with its store.
        notify: called with each line that the user should see.
        end: ends the participants. Only they can read the disk of a node that drains, so that is done first.
    """
    for name in mirrored_launches(config.run_id):
        wait_for_mirror(dataclasses.replace(config.checkpoint, copies=name), notify)
    end()
    collect_own(config, notify)


def collect_own(config: RunConfig, notify: Callable[[str], None]) -> None:
    """Bring this run's checkpoints from the nodes into the driver's folder, once the participants have ended."""
    launches = mirrored_launches(config.run_id)
    for name in launches:
        end_mirror(name)
    if launches and own_folder(config):
        try:
            collect(config, live_nodes(), notify, own=launches)
        except ConfigError as error:
            notify(f"{error} They stay there, and the same command fetches them.")


def collect_before_start(config: RunConfig, notify: Callable[[str], None]) -> str:
    """Connect to the cluster for a moment, and take what earlier starts of this command have left on its nodes.

    Call it before the store is chosen. The config has its data fingerprint. Returns what `collect` does, and raises
    ConfigError.
    """
    rules = config.checkpoint
    saves_to_folder = not rules.url or bool(own_folder(config))
    if not (saves_to_folder and may_keep_on_nodes(config) and config.site.trains):
        return ""
    try:
        with handlers_kept():
            connect_driver(config, None)
    except ClusterUnreachableError:  # the driver says so, unless the settings have a mistake
        return ""
    try:
        return collect(config, live_nodes(), notify)
    finally:
        disconnect()


def collect(config: RunConfig, nodes: Iterable[Disk], notify: Callable[[str], None], own: Collection[str] = ()) -> str:
    """Bring the checkpoints that ended launches of this training have left, and delete them on the nodes.

    `own` has the `checkpoint.copies` of those that this driver has ended. Raises ConfigError if its folder fails.

    Returns the folder into which it has brought the finished model of an earlier start; empty if there is none.
    """
    finished = ""
    launches = _launches(config, nodes, notify)
    for copies in sorted(launches, key=lambda copies: copies.name not in own):
        try:
            if copies.name in own:
                copies.bring(config.checkpoint)
                copies.delete_if_replaced()
            elif _is_left_over(copies, config, notify):
                end_mirror(copies.name)
                newest = _take_over(copies, config, notify)
                if newest and _is_of_training(copies, config) and is_last_checkpoint(newest, config.train.steps):
                    finished = copies.origin
        except StoreError as error:  # a run that went on would give up these steps
            raise ConfigError(
                f"The nodes have checkpoints of run {run_of(copies.name)} that cannot be copied to {copies.origin}: "
                f"{error}"
            ) from None
    return finished


def has_later_step(config: RunConfig, nodes: Iterable[Disk]) -> bool:
    """Whether an earlier start has left a whole checkpoint on these nodes beyond the one that a launch begins with.

    After the head was lost, the job may have been submitted again before the nodes were back.
    """
    rules = config.checkpoint
    for copies in _launches(config, nodes, lambda line: None):
        if copies.name == rules.copies:
            continue
        with contextlib.suppress(StoreError):
            newest = copies.newest_whole()
            is_later = newest is not None and (rules.resumed is None or newest.id > rules.resumed)
            if is_later and not copies.is_overtaken() and _is_left_over(copies, config, lambda line: None):
                return True
    return False


def _launches(config: RunConfig, nodes: Iterable[Disk], notify: Callable[[str], None]) -> list[LaunchCopies]:
    """Return the copies of each launch that wrote for the run's folder, or for any folder that it may yet choose."""
    models = Path(config.telemetry.output) / MODELS
    folder = own_folder(config)
    sources_by_launch: dict[str, list[Source]] = {}
    for source in find_sources([folder] if folder else [str(path) for path in models.glob("*/")], nodes):
        origin = source.copies.origin
        if origin == folder or (not folder and Path(origin).parent == models):
            sources_by_launch.setdefault(source.copies.name, []).append(source)
    return [
        LaunchCopies(sources, sources[0].copies.origin, CopyLines(sources[0].copies.origin, notify))
        for sources in sources_by_launch.values()
    ]


def _is_left_over(copies: LaunchCopies, config: RunConfig, notify: Callable[[str], None]) -> bool:
    """Whether the launch has ended, and its checkpoints belong into its folder. Raises StoreError."""
    run = run_of(copies.name)
    if run == config.run_id and config.checkpoint.copies:  # this driver has the id now
        return _is_of_training(copies, config)
    if participant_actors(run):
        return False
    if (claim := read_claims(copies.store).get(run)) is not None:  # it may be starting, or be on another cluster
        return not why_in_use(copies.store, config, notify, [claim])
    return _is_of_training(copies, config)  # otherwise the user has emptied the folder for another training


def _is_of_training(copies: LaunchCopies, config: RunConfig) -> bool:
    """Whether the newest copy, if there is one, comes from the training that `config` describes."""
    newest = copies.newest()
    return newest is None or (bool(saved_settings(newest)) and is_same_training(newest, config))


def _take_over(copies: LaunchCopies, config: RunConfig, notify: Callable[[str], None]) -> Manifest | None:
    """Move an earlier launch's checkpoints to its folder, and return the newest, if any. Raises StoreError."""
    if copies.is_overtaken():
        copies.delete()
        return None
    was_empty = not any(copies.store.exists(id.manifest) for id in checkpoint_ids(copies.store))
    # The command may be about to resume from a checkpoint that these would displace.
    newest = next(iter(copies.bring(config.checkpoint, deletes=False)), None)
    if newest is not None:
        notify(f"The nodes had step {newest.id.commit} of run {newest.run}, which is now in {copies.origin}.")
        if was_empty and _is_of_training(copies, config):  # the folder may have been lost with the head's disk
            save_tokenizer(copies.store, config)
    copies.delete_if_replaced()
    return newest
