"""Whole participants on the nodes of a Ray cluster, each with a disk of its own, and the driver's folder."""

from __future__ import annotations

import os
from concurrent.futures import Future
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

from actors.participant.own_store import with_own_store
from actors.participant.storage.node_folders import private_copies, shared_folder
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.config import CheckpointConfig
from checkpoint.storage.store import Store
from orchestrator.run.mirror.copying import LaunchCopies, find_sources
from orchestrator.run.mirror.disks import OwnDisk
from tests.integration.helpers import spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace


@dataclass(eq=False)
class Node:
    """Implements `Disk`."""

    folder: Path
    is_alive: bool = True

    def at_home(self):
        return mock.patch.dict(os.environ, XDG_STATE_HOME=str(self.folder))

    def submit(self, function, /, *arguments):
        if not self.is_alive:
            failed = Future()
            failed.set_exception(TimeoutError())
            return failed
        if function is not private_copies:
            return OwnDisk().submit(function, *arguments)
        with self.at_home():
            return OwnDisk().submit(function, *arguments)

    def has(self, pattern):
        return sorted(self.folder.glob(f"tessera/checkpoints/*/*/{pattern}"))


class Cluster(RuntimeWorld):
    """Each participant has the node of its name, unless `placed` names another. The nodes `sharing` see the folder."""

    def __init__(self, folder, seed, layout, placed=None, sharing=(), rules=None, **train):
        self.store = Store.open(str(folder / "driver"))
        self.origin = str(folder / "driver")
        self.rules = CheckpointConfig(url=self.origin, **{"interval": 3, "copies": "world.1", **(rules or {})})
        self.nodes = {}
        self._disks = folder
        self._placed = placed or {}
        self._sharing = sharing
        run = spec(len(layout), min(layout), self.rules, local_snapshot_interval=0, on_stage_lost="rollback", **train)
        super().__init__(seed, layout, run, trace=Trace())

    def node_of(self, name):
        name = self._placed.get(name, name)
        return self.nodes.setdefault(name, Node(self._disks / name))

    def _add_home(self, spec):
        node = self.node_of(spec.name)
        marker = shared_folder(self.origin, self.rules.copies)
        if node.folder.name in self._sharing:
            marker.mkdir(parents=True, exist_ok=True)
        else:
            marker = self._disks / "not" / "mounted"
        with node.at_home(), mock.patch("actors.participant.own_store.shared_folder", lambda *_: marker):
            own = with_own_store(spec, node.folder.name.encode().hex())
        return super()._add_home(replace(own, mirror=self.origin))

    def lose(self, *names):
        """The nodes of these participants vanish."""
        for name in names:
            self.node_of(name).is_alive = False
            self.crash(self.named(name), machine=True)

    def copies(self):
        return LaunchCopies(find_sources([self.origin], self.nodes.values()), self.origin, lambda size: None)

    def mirror(self):
        """Do what the driver's node does, and return the commits that its folder then has, the newest first."""
        self.copies().bring(self.rules)
        return [one.id.commit for one in catalog(self.store, deep=True) if one.state is CheckpointState.GOOD]

    def keepers(self, commit):
        """Return on how many living nodes the rarest data file of a checkpoint is."""
        pattern = f"t*-c{commit:010d}/*/*.distcp"
        found = {node: {path.parts[-2:] for path in node.has(pattern)} for node in self.nodes.values()}
        files = set().union(*found.values())
        return min((sum(file in found[node] for node in found if node.is_alive) for file in files), default=0)

    def until_saved(self, commit):
        def is_known():
            running = [home.participant for home in self.up() if home.participant]
            return any(one.context.saved.newest_checkpoint[1] >= commit for one in running)

        self.until(is_known, 600, f"the checkpoint of commit {commit}")
