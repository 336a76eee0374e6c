"""Gets a Ray cluster's checkpoints into the driver's folder, `checkpoint.url`, which the other nodes may not see.

Participants then write *copies* to their nodes' own disks. The *mirror*, an actor on the driver's node (`run/mirror/`),
fetches them into the driver's folder. `MirroredCheckpoints` manages one mirror for each *launch*, that is, each start
of all participants. `CommonStore` guards the runs that cannot use a mirror.
"""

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
        """The config of the launch under way."""
        self._mirror: Any = None
        self._catching_up: Any = None
        """The pending call that makes the mirror fetch the last checkpoint of a stop."""
        self._released = threading.Event()
        self._problem = ""
        self._told = ""
        """The mirror's problem at the previous status, so that the user hears of each problem only once."""

    def connected(self) -> None:
        """Start a thread that polls the mirror, to show it that this driver lives, even while waiting for nodes."""
        threading.Thread(target=self._watch_mirror, name="watch-mirror", daemon=True).start()

    def _watch_mirror(self) -> None:
        while not self._released.wait(DRIVER_LEASE_S / 10):
            if (mirror := self._mirror) is not None:
                with contextlib.suppress(Exception):  # the driver may disconnect from Ray at any moment
                    for progress in answers_in_time([mirror.progress.remote(is_driver=True)], 1.0):
                        self._problem = progress.problem

    def before_launch(self, config: RunConfig) -> RunConfig:
        """Start a mirror, with a new name for the copies: an earlier launch may have left the same files on a node."""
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
            # After a loss of Ray's head, nodes with a later checkpoint may have returned only since this launch's
            # checkpoint was chosen. A restart collects that checkpoint.
            if is_first and is_supervised(config, has_own_cluster=False) and has_later_step(config, nodes):
                raise RestartNeededError("nodes have come back with a later checkpoint")

    def status(self, status: MeshStatus) -> None:
        """Tell the user if the driver's folder takes no checkpoints."""
        problem = self._problem
        if problem and problem != self._told:
            self.context.telemetry.report(CheckpointsNotMirrored(self.context.config.checkpoint.url, problem))
        self._told = problem

    def is_saving(self) -> bool:
        """Return whether the last checkpoint of a stop has yet to reach the driver's folder."""
        if self._mirror is None:
            return False
        self._catching_up = self._catching_up or self._mirror.catch_up.remote()
        return not ray.wait([self._catching_up], timeout=0.25)[0]

    def finish(self) -> None:
        """Wait until the mirror has fetched the final checkpoint, while the participants still hold their nodes."""
        if self._config is not None:
            wait_for_mirror(self._config.checkpoint, self.context.notify)

    def detach(self, *, run_continues: bool) -> None:
        """Stop polling, and tell the mirror to finish without this driver."""
        self._released.set()
        if self._mirror is not None:
            answers_in_time([self._mirror.forget_driver.remote()], 0.1)

    def close(self) -> None:
        """Wait for the mirror also after a failure, or a stop by another command, which waits for the same copy."""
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
            calls = [
                ParticipantDisk(participant.actor).submit(os.path.exists, mark.name) for participant in participants
            ]
            sees = results(dict(enumerate(calls)))
        stages = {participants[number].spec.stage.index for number in sees}
        saving = {participants[number].spec.stage.index for number, is_visible in sees.items() if is_visible}
        if stages - saving:
            raise CannotStartError(
                f"The nodes of stage {min(stages - saving)} do not share {folder}, so this run would not keep its "
                "model: set checkpoint.url to a bucket or a folder that all nodes share."
            )
