"""The actor on the driver's node that fills the driver's folder, and lets other nodes read it.

Without a shared store, participants write each checkpoint to their nodes' own disks. The *mirror* polls them, and
copies every new checkpoint into the *driver's folder*, `checkpoint.url`. Each *launch* (one start of all participants)
has its own mirror. A *claim* is a record in the store that keeps other runs from writing there while it is renewed.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import ray

from actors.interface.spec import NAMESPACE
from actors.participant.storage.node_folders import manifests, run_of
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import StoreError
from checkpoint.format.names import MANIFEST
from checkpoint.storage.claim_lease import RENEWAL_S, renew
from checkpoint.storage.run_claims import read_claims
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from orchestrator.run.mirror.copying import LaunchCopies, find_sources
from orchestrator.run.mirror.disks import Disk, ParticipantDisk, live_nodes, participant_actors, results

log = logging.getLogger(__name__)

POLL_S = 1.0
"""The time between two polls of the participants, and their timeout."""
RETRY_S = 5.0
"""The time until a checkpoint that has not arrived is tried again."""
DRIVER_LEASE_S = 30.0
"""After this time without a call, the driver counts as dead."""
MAX_CALLS = 16
"""Reads of other nodes that are answered at the same time. Each has at most 8 MB."""


@dataclass(frozen=True)
class MirrorProgress:
    """What a mirror has done."""

    copied_bytes: int = 0
    problem: str = ""
    """Why the driver's folder has not taken the last checkpoint; empty if it has."""


@ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1, max_concurrency=MAX_CALLS)
class CheckpointMirror:
    """Copies each checkpoint of one launch from the participants' disks to `checkpoint.url`.

    It is detached like the participants, because `ray job stop` kills the driver before the last checkpoint is written.
    A driver that lives ends the mirror, and collects what is left on the nodes. Without a driver, the mirror renews the
    store's claim, and collects the rest itself once the participants have ended.

    Args:
        rules: the run's settings. If `url` is no folder, the actor only lets others read `resume`.
    """

    def __init__(self, rules: CheckpointConfig) -> None:
        self._rules = rules
        self._run = run_of(rules.copies)
        self._origin = local_path(rules.url) if rules.url else None
        self._me = ray.get_runtime_context().current_actor
        self._progress = MirrorProgress()
        self._driver_at = time.monotonic()
        self._copying = threading.Lock()
        self._disks: dict[str, ParticipantDisk] = {}
        self._tried: set[str] = set()
        """The checkpoints that the participants had at the last attempt."""
        self._retry_at: float | None = None
        threading.Thread(target=self._follow, name="mirror", daemon=True).start()
        threading.Thread(target=self._keep_claim, name="renew-claim", daemon=True).start()

    def on_disk(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function on this node."""
        return function(*arguments)

    def progress(self, *, is_driver: bool = False) -> MirrorProgress:
        """Return the mirror's progress. The driver calls this every few seconds, to show that it lives."""
        if is_driver:
            self._driver_at = time.monotonic()
        return self._progress

    def forget_driver(self) -> None:
        """Treat the driver as dead at once, without waiting for `DRIVER_LEASE_S`. It is about to end."""
        self._driver_at = -math.inf

    def catch_up(self) -> None:
        """Return when the driver's folder has what can be had of the participants' checkpoints."""
        if self._origin is not None:
            with self._copying:
                disks, self._tried = self._poll(5 * POLL_S)
                self._bring(disks)
                if self._retry_at is not None and not self._progress.problem:  # they have ended meanwhile
                    self._bring()

    @property
    def _has_driver(self) -> bool:
        return time.monotonic() - self._driver_at < DRIVER_LEASE_S

    def _follow(self) -> None:
        """Copy new checkpoints while the driver or a participant lives. Then copy the rest, and end this actor."""
        while self._has_driver or participant_actors(self._run):
            time.sleep(POLL_S)
            try:
                self._bring_news()
            except Exception as error:  # without this thread, no later checkpoint would arrive
                log.exception("The checkpoints of run %s cannot be copied", self._run)
                self._progress = replace(self._progress, problem=f"{type(error).__name__}: {error}")
        try:
            with self._copying:
                if self._origin is not None and (copies := self._bring()) is not None:
                    copies.delete_if_replaced()
        finally:
            ray.kill(self._me, no_restart=True)

    def _bring_news(self) -> None:
        """Copy if the participants have a new checkpoint, or if a retry is due."""
        if self._origin is None:
            return
        with self._copying:
            disks, checkpoints = self._poll(POLL_S)
            if checkpoints - self._tried or (self._retry_at is not None and time.monotonic() >= self._retry_at):
                self._tried = checkpoints
                self._bring(disks)

    def _poll(self, timeout_s: float) -> tuple[list[Disk], set[str]]:
        """Return the participants that answer, and the checkpoints of which they have a manifest."""
        known = self._disks
        self._disks = {}
        for name in participant_actors(self._run):
            with contextlib.suppress(ValueError):  # it has ended since it was listed
                self._disks[name] = known.get(name) or ParticipantDisk(ray.get_actor(name, namespace=NAMESPACE))
        calls = {disk: disk.submit(manifests, self._origin, self._rules.copies) for disk in self._disks.values()}
        answers = results(calls, timeout_s)
        return list(answers), set().union(*answers.values())

    def _bring(self, participants: Sequence[Disk] = ()) -> LaunchCopies | None:
        """Copy what the store lacks, and return what there is to copy; None if the store has failed.

        Without participants, who end soon after their last checkpoint, all nodes are asked.
        """
        disks = participants or live_nodes()
        assert self._origin is not None
        copies = LaunchCopies(find_sources([self._origin], disks, self._rules.copies), self._origin, self._count)
        store = copies.store
        self._retry_at = time.monotonic() + RETRY_S
        try:
            self._check_not_taken(store)
            copies.bring(self._rules, lambda: bool(self._poll(POLL_S)[1] - self._tried))
            newest = max({*self._tried, *(id.folder for id in copies.ids)}, default="")
            # Retry only if the newest checkpoint is still missing, and living participants may yet supply it.
            if not newest or store.exists(f"{newest}/{MANIFEST}") or not participants:
                self._retry_at = None
        except StoreError as error:
            self._progress = replace(self._progress, problem=str(error).rstrip("."))
            return None
        self._progress = replace(self._progress, problem="")
        return copies

    def _count(self, size: int) -> None:
        self._progress = replace(self._progress, copied_bytes=self._progress.copied_bytes + size)

    def _check_not_taken(self, store: Store) -> None:
        """Raise StoreError if a later run has claimed the store, as after a long sleep of this node."""
        for claim in read_claims(store).values():
            if claim.first_timeline > self._rules.first_timeline:
                raise StoreError(f"run {claim.run} has taken the folder")

    def _keep_claim(self) -> None:
        while self._origin is not None:
            time.sleep(RENEWAL_S)
            if not self._has_driver:
                with contextlib.suppress(StoreError):  # the next attempt may reach the store
                    renew(Store.open(self._origin), self._run, self._rules.first_timeline)
