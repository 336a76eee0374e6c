"""Signs and sends the removal of lost voters, so that a run without a quorum can continue.

The voters cannot decide that themselves, so the key of the run's owner stands in for the quorum. `tessera
remove-voters` does it on request. With `mesh.remove_voters_after_s`, the driver does it unattended once the quorum has
been missing for that long.
"""

from __future__ import annotations

import contextlib
import shlex
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from actors.interface.removal_watch import RemovalWatch
from actors.interface.status import MeshStatus
from actors.participant.storage.state_dir import owner_folder_at
from actors.run_events.base import RunEvent
from actors.run_events.voter_removal import RemovalImpossible, RemovalPlanned, RemovalSigned
from actors.steps.consensus.membership_messages import removal_text
from actors.transport.security.identity import Owner
from actors.transport.wire.errors import IdentityError
from orchestrator.config.run_config import RunConfig
from orchestrator.run.participants.calls import answers_in_time

ENDED = ("finished", "failed", "stopped", "left")
ANSWER_S = 1.0
"""The time to wait for the status of all participants that can be reached from here."""


def send_removal(owner: Owner, run_id: str, view_number: int, voters: Mapping[str, int], actors: Iterable[Any]) -> None:
    """Sign a removal, and give it to these MeshActors, which pass it on."""
    import ray

    signature = owner.sign(removal_text(run_id, view_number, dict(voters))).hex()
    for actor in actors:
        with contextlib.suppress(ray.exceptions.RayError):
            actor.remove_voters.remote(view_number, dict(voters), signature)


class UnattendedRemoval:
    """Called often with the status of the run; removes the lost members when `RemovalWatch` says so.

    Args:
        owner: of the run.
        after_s: how long the quorum has to be missing.
        actors: returns the MeshActors that can be reached from here.
        report: takes each removal.
        clock: in seconds.
    """

    def __init__(
        self,
        owner: Owner,
        after_s: float,
        actors: Callable[[], Iterable[Any]],
        report: Callable[[RunEvent], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._owner = owner
        self._after_s = after_s
        self._actors = actors
        self._report = report
        self._clock = clock
        self._watch = RemovalWatch(after_s)

    def __call__(self, status: MeshStatus) -> None:
        """Sign and send the removal that is due, if any."""
        if status.phase not in ENDED and _votes(status) < status.quorum:  # that participant alone may be cut off
            others = [other for other in _statuses(self._actors()) if other.phase not in ENDED]
            status = max([status, *others], key=lambda other: (other.committed_view, _votes(other)))
        due = self._watch.look(self._clock(), status.committed_view, status.quorum, status.votes, status.non_voters)
        if due is not None and status.phase not in ENDED:
            send_removal(self._owner, status.run_id, due.view_number, due.voters, self._actors())
            self._report(RemovalSigned(due.view_number, tuple(member.name for member in due.lost), self._after_s))


def _votes(status: MeshStatus) -> int:
    """Count the voters that this participant does not consider lost."""
    return sum(not vote.lost for vote in status.votes)


def _statuses(actors: Iterable[Any]) -> list[MeshStatus]:
    return answers_in_time([actor.status.remote() for actor in actors], ANSWER_S)


def removal_by_setting(
    config: RunConfig, actors: Callable[[], Iterable[Any]], report: Callable[[RunEvent], None]
) -> Callable[[MeshStatus], None]:
    """Return what a driver calls with each status. It does nothing without the setting, or without the owner's key."""
    after_s = config.mesh.remove_voters_after_s
    if not after_s:
        return lambda status: None
    try:
        owner = Owner.load(_owner_folder(config))
    except (IdentityError, OSError) as error:
        report(RemovalImpossible(str(error)))
        return lambda status: None
    report(RemovalPlanned(after_s))
    return UnattendedRemoval(owner, after_s, actors, report)


def removal_without_driver(config: RunConfig) -> list[str]:
    """Return what the user has to know when a run goes on without the driver that has watched its quorum."""
    after_s = config.mesh.remove_voters_after_s
    if not (after_s and (_owner_folder(config) / "owner.key").exists()):
        return []
    owner = "" if config.site.starts_all else f" --owner {shlex.quote(str(_owner_folder(config)))}"
    command = f"tessera remove-voters {config.run_id} --after {after_s:g}s{owner}"
    return [f"Lost voters are no longer removed. `{command}` does that, where the run has a participant."]


def _owner_folder(config: RunConfig) -> Path:
    return owner_folder_at(config.site, config.run_id)
