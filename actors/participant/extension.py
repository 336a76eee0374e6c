"""How an extension takes part in a participant's control process.

An extension's `participant_hooks.py` returns its `ParticipantExtension` if the run's settings ask for it. Its messages
are added in `messaging/registry.py`, its tensors in `messaging/tensor_admission.py`, and its work for the shards in
`shards/extension.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Protocol

from actors.interface.clock import Clock
from actors.interface.spec import ParticipantSpec
from actors.interface.status import MeshStatus
from actors.membership.state.statements import Crypto
from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.peer_links import MeshTransport, PeerLinks
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.event_log import EventLog
from actors.shards.supervisor import ShardSupervisor
from actors.steps.shared import events
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.step_state import StepContext


class ParticipantCrypto(Crypto, Protocol):
    """Signatures of one identity in its run."""

    @property
    def credential(self) -> bytes:
        """The certificate of this identity."""


@dataclass(frozen=True)
class ParticipantParts:
    """What the core offers to an extension. All of it belongs to the participant's one event loop."""

    spec: ParticipantSpec
    """The participant, with the stage that it has when its process starts."""
    crypto: ParticipantCrypto
    clock: Clock
    transport: MeshTransport
    gossip: GossipDriver
    peers: PeerLinks
    shards: ShardSupervisor
    log: EventLog
    tell: Callable[[events.Event], None]
    """Takes an event for the step protocol."""
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    """Runs a task until the participant closes. An error in it ends the run."""
    broken: Callable[[object, Exception], None]
    """Takes an event and the error that has left a state half changed while handling it. The process then restarts."""
    machine: str
    """A name that all participants on one machine have in common; empty if it shares nothing, as in a simulation."""


@dataclass(frozen=True)
class FoundersWait:
    """How a founder waits for the other founders."""

    timeout_s: float | None
    """The seconds to wait; None for no limit."""
    needs_all: bool
    """Whether the run fails after the timeout. Otherwise it begins with the founders that the spec lists."""


class ParticipantExtension:
    """`ParticipantRuntime` calls these methods in its event loop, first in this order. By default they do nothing."""

    waits_alone = False
    """Whether a participant that finds no other one waits without a limit, instead of taking the run for ended."""

    def start(self, bootstrap: tuple[str, ...]) -> None:
        """Start background tasks. The participant is about to look for the mesh at these addresses (host:port)."""

    def founders_wait(self, wait: FoundersWait) -> FoundersWait:
        """Return how this founder waits for the others, given the usual way."""
        return wait

    def amend(self, setup: StepSetup) -> StepSetup:
        """Return the settings with which the step protocol is made."""
        return setup

    def begin(self, spec: ParticipantSpec, context: StepContext, checkpoints: RunCheckpoints) -> None:
        """Prepare for training: the run has begun here, and the step protocol is about to get its first event."""

    def handle(self, event: events.Received | events.PeerUp | events.PeerLost) -> None:
        """Take a change of a link, or a message that is not for the step protocol. It may be another extension's."""

    def settled(self, context: StepContext) -> None:
        """React to the new state, after the step protocol has handled all events and their effects are carried out."""

    def left_before_begin(self, reason: str) -> None:
        """React to a request to leave that comes before the run has begun here."""

    def describe(self, status: MeshStatus) -> MeshStatus:
        """Return the run's status with what the extension knows."""
        return status

    async def answer(self, request: object) -> object | None:
        """Answer a driver's call of `MeshActor.ask`. Return None for a request that belongs to another extension."""
        return None

    async def write_report(self) -> None:
        """Add to the run's report, which this participant writes because no driver does. May raise OSError."""

    def close(self) -> None:
        """Release the extension's resources. The runtime itself cancels the tasks of `ParticipantParts.spawn`."""
