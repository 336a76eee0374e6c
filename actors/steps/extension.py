"""How an extension attaches to the step protocol.

An extension is a folder of `actors/steps/`, which the core finds by two files and never imports:

- `message_hooks.py` has `RULES`, the sender rule of each of its messages. Every participant imports it, so that all of
  them can decode the same messages.
- `step_hooks.py` has `extend(context)`, which returns an `Extension`, or None if the run does not use it. It may
  replace the context's policies (`shared/policies.py`), which no part has read at that time.

Local steps attach through a third file, `round_hooks.py`; see `rounds/kind.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from actors.steps.consensus.proof import Signatures
from actors.steps.member.departure import Departure
from actors.steps.member.interruption import Interruption
from actors.steps.member.leader import Leader
from actors.steps.member.leader_election import LeaderElection
from actors.steps.member.quorum import Quorum
from actors.steps.member.run_stop import RunStop
from actors.steps.member.self_report import SelfReport
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.pause_snapshots import PauseSnapshots
from actors.steps.rounds.kind import RoundKind
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.part import Part
from actors.steps.shared.step_state import StepContext
from sharding.extensions import Hook


@dataclass(frozen=True)
class CoreParts:
    """What the parts of an extension may call."""

    worker: StageWorker
    averaging: ReplicaRound
    leader: Leader
    election: LeaderElection
    quorum: Quorum
    report: SelfReport
    signatures: Signatures


@dataclass(frozen=True)
class Extension:
    """What an extension adds to one participant."""

    parts: Callable[[CoreParts], tuple[Part, ...]]
    """Builds the parts that handle its messages and timers. They see every hook, like those of the core."""
    round_kinds: tuple[RoundKind, ...] = ()
    """Each takes the place of exact rounds in the steps to which it applies."""
    last_parts: Callable[[CoreParts], tuple[Part, ...]] = lambda core: ()
    """Builds parts that see each hook after all those of the core."""
    departure: Callable[[SelfReport, PauseSnapshots], Departure] | None = None
    interruption: Callable[[PauseSnapshots, ShardQueue, CheckpointSaver], Interruption] | None = None
    self_report: type[SelfReport] | None = None
    run_stop: type[RunStop] | None = None
    """These four build subclasses that take the place of the core's parts. Only one extension may replace each."""


_EXTENDERS: Hook[Callable[[StepContext], Extension | None]] = Hook("actors.steps", "step_hooks", "extend")
_CHECKS: Hook[Callable[[StepContext], Extension]] = Hook("actors.steps", "step_hooks", "check_work")
"""A hook of its own, so that a run which relies on checks cannot begin without them."""


def replacement[T](offers: Iterable[T | None]) -> T | None:
    """Return what the one extension offers that replaces a part; None if the core's own stays."""
    offered = [offer for offer in offers if offer is not None]
    assert len(offered) <= 1, "two extensions replace the same part"
    return offered[0] if offered else None


def extensions_of(context: StepContext) -> list[Extension]:
    """Build the extensions that a run uses. Call it once, before any part is built."""
    extenders = _EXTENDERS.all()
    if context.setup.consensus.check_share:
        extenders = [_CHECKS.require("consensus.check_share"), *extenders]
    return [extension for extend in extenders if (extension := extend(context)) is not None]
