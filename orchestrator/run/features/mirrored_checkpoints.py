"""Sees to it that a run on a Ray cluster keeps its checkpoints in the driver's folder, which its nodes may lack."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import secrets
import tempfile
import threading
from typing import Any

import ray

from actors.interface.errors import CannotStartError
from actors.interface.status import MeshStatus
from actors.participant.storage.node_folders import shared_folder
from actors.run_events.checkpoints import CheckpointsNotMirrored
from checkpoint.storage.urls import local_path
from orchestrator.config.run_config import RunConfig
from orchestrator.run.cluster.connection import is_cluster_gone
from orchestrator.run.elastic.supervisor import is_supervised
from orchestrator.run.ending.errors import RestartNeededError
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.local.ray_job import submission_id
from orchestrator.run.mirror.actor import DRIVER_LEASE_S
from orchestrator.run.mirror.collecting import collect_own, has_later_step, own_folder
from orchestrator.run.mirror.control import find_mirror, start_mirror, wait_for_mirror
from orchestrator.run.mirror.disks import ParticipantDisk, results
from orchestrator.run.participants.calls import answers_in_time
from orchestrator.telemetry.records.genesis import Genesis

START_S = 180.0
"""The time that the mirror has to start."""


class MirroredCheckpoints(Feature):
    """Starts a `CheckpointMirror` for each launch, and takes what is left on the nodes when the launch has ended."""

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._config: RunConfig | None = None
        """That of the launch under way."""
        self._mirror: Any = None
        self._catching_up: Any = None
        self._released = threading.Event()
        self._problem = ""
        self._told = ""

    def connected(self) -> None:
        """Show the mirror that this driver lives, also while it waits for nodes."""
        threading.Thread(target=self._watch_mirror, name="watch-mirror", daemon=True).start()

    def _watch_mirror(self) -> None:
        while not self._released.wait(DRIVER_LEASE_S / 10):
            if (mirror := self._mirror) is not None:
                with contextlib.suppress(Exception):  # the driver may disconnect from Ray at any moment
                    for progress in answers_in_time([mirror.progress.remote(is_driver=True)], 1.0):
                        self._problem = progress.problem

    def before_launch(self, config: RunConfig) -> RunConfig:
        """Name the copies of this launch. An earlier one may have left files of the same checkpoints on a node."""
        if self._config is not None:
            collect_own(self._config, self.context.notify)
        rules = config.checkpoint
        if not any(url and local_path(url) for url in (rules.url, rules.resume)):
            return config
        rules = dataclasses.replace(rules, copies=f"{config.run_id}.{secrets.token_hex(4)}")
        self._config = dataclasses.replace(config, checkpoint=rules)
        if origin := own_folder(config):
            shared_folder(origin, rules.copies).mkdir(parents=True)
        self._mirror = start_mirror(rules)
        return self._config

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Check that the mirror has the driver's folder, and that the launch gives up no step that its nodes have.

        Raises CannotStartError, and RestartNeededError.
        """
        copies = config.checkpoint.copies
        if not copies:
            return
        if self._config is None:  # this driver has attached
            self._config = config
            self._mirror = find_mirror(copies) or start_mirror(config.checkpoint)
        elif origin := own_folder(config):
            call = self._mirror.on_disk.remote(os.path.isdir, shared_folder(origin, copies))
            if answers_in_time([call], START_S) != [True]:
                raise CannotStartError(
                    f"The Ray node of this command cannot write to {origin}, so the model would be lost. Choose a "
                    "folder that Ray's processes on this machine see, too."
                )
            is_first = not (config.checkpoint.is_restart or self.context.is_checkpoint_named)
            nodes = [ParticipantDisk(actor) for actor in self.context.actors()]
            if is_first and is_supervised(config, has_own_cluster=False) and has_later_step(config, nodes):
                raise RestartNeededError("nodes have come back with a later checkpoint")

    def status(self, status: MeshStatus) -> None:
        """Tell the user if the driver's folder takes no checkpoints."""
        problem = self._problem
        if problem and problem != self._told:
            self.context.telemetry.report(CheckpointsNotMirrored(self.context.config.checkpoint.url, problem))
        self._told = problem

    def is_saving(self) -> bool:
        """The last checkpoint of a stop is saved once it is in the driver's folder."""
        if self._mirror is None:
            return False
        self._catching_up = self._catching_up or self._mirror.catch_up.remote()
        return not ray.wait([self._catching_up], timeout=0.25)[0]

    def finish(self) -> None:
        """Fetch the model while its keepers still hold their nodes."""
        if self._config is not None:
            wait_for_mirror(self._config.checkpoint, self.context.notify)

    def detach(self, *, run_continues: bool) -> None:
        """Leave the rest to the mirror."""
        self._released.set()
        if self._mirror is not None:
            answers_in_time([self._mirror.forget_driver.remote()], 0.1)

    def close(self) -> None:
        """Do the same after a failure, or a stop by another command, which waits for the same copy."""
        if not (INTERRUPTED.is_set() or is_cluster_gone()):
            self.finish()

    def released(self) -> None:
        """Take what is left on the nodes, and delete it there."""
        self._released.set()
        if self._config is None:
            return
        if INTERRUPTED.is_set() and self._is_left_to_mirror():
            self.detach(run_continues=False)
        else:
            collect_own(self._config, self.context.notify)

    def _is_left_to_mirror(self) -> bool:
        """Whether the driver leaves the rest of the copy to the mirror.

        After a signal, a job is about to be killed, and a user may have skipped the wait for the checkpoint.
        """
        return bool(submission_id()) or (self._catching_up is not None and self.is_saving())

    def ended(self) -> None:
        """Stop the thread also if the cluster has gone."""
        self._released.set()


class CommonStore(Feature):
    """Refuses a sealed or open run whose store is a folder that the nodes of its cluster do not share.

    The nodes of such a run keep no copies for the driver, so each stage has to write to the store itself.
    """

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Raise CannotStartError if no participant of some stage sees the driver's folder."""
        if not (folder := own_folder(config)):
            return
        participants = self.context.participants
        with tempfile.NamedTemporaryFile(dir=folder, prefix=".shared-") as mark:
            calls = [ParticipantDisk(one.actor).submit(os.path.exists, mark.name) for one in participants]
            sees = results(dict(enumerate(calls)))
        stages = {participants[number].spec.stage.index for number in sees}
        saving = {participants[number].spec.stage.index for number, found in sees.items() if found}
        if stages - saving:
            raise CannotStartError(
                f"The nodes of stage {min(stages - saving)} do not share {folder}, so this run would not keep its "
                "model: set checkpoint.url to a bucket or a folder that all nodes share."
            )
