"""Runs one participant in its mesh, without Ray: gossip, links, shards, storage, and then the step protocol.

`ParticipantRuntime` exists from the moment at which the participant listens, `StepDriver` from the moment at which the
run has begun for it. Events that come earlier wait.

`start` has three ways into the run:

- A *founder* is a participant with which the run begins. It has a stage, and waits for the other founders (`_gather`).
- A joiner has no stage yet (-1). It begins at once, and the run gives it a stage (`_serve`).
- A restarted process finds on its disk that the run has begun. It begins at once, with the stage and the votes (the
  Paxos *acceptor state*) of its predecessor.

There are three ways out: `stop` ends the run for all, `leave` gives the stage up for good, and `interrupt` saves and
ends a participant that is expected back. A *supervised* participant, which its driver replaces if the node is lost,
acts only while it has a *lease*: Ray's head has lately confirmed that its node is alive.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import zlib
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

from actors.faults.hook import FaultHook, FaultVictim
from actors.interface.clock import SYSTEM_CLOCK, Clock
from actors.interface.errors import reason as reason_of
from actors.interface.spec import ParticipantSpec, step_setup
from actors.interface.status import MeshStatus, RunPhase, Standstill
from actors.interface.tracebacks import worker_raised
from actors.keeping.keeper import person_of
from actors.keeping.listing import FilesKept
from actors.membership.state.events import MemberChange
from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.membership.state.statements import LocalMember, MemberRecord, MemberState, StatementSigner
from actors.membership.view import complete, first_members, missing
from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.peer_links import MeshTransport, PeerLinks
from actors.messaging.receiver import Destinations, Receiver
from actors.messaging.send_queues import send_limits
from actors.messaging.tensor_admission import TensorAdmission
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.decision_history import DecisionHistory
from actors.participant.event_log import EventLog
from actors.participant.extension import FoundersWait, ParticipantCrypto, ParticipantExtension, ParticipantParts
from actors.participant.head_decisions import HeadStore
from actors.participant.keeping_driver import KeepingDriver
from actors.participant.node_keeping import NodeKeeping
from actors.participant.same_store import check_marks, leave_mark, needs_same_store
from actors.participant.sealed_checkpoints import SEALED_STORE
from actors.participant.snapshot_copies import SnapshotCopies
from actors.participant.standstill import find_standstill
from actors.participant.status_snapshot import describe_run
from actors.participant.step_driver import EffectExecutor, StepDriver
from actors.participant.storage.stable_storage import StableStorage
from actors.run_events.participant import ProcessRestarted, StageRequested, StageServed, StateInDoubt
from actors.run_events.storage import VoteCopied
from actors.shards.profiler import StepProfiler
from actors.shards.supervisor import MakeShards, ShardSupervisor, describe_failure
from actors.steps.consensus.change_order import ChangeOrder
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.contributors import MachineName
from actors.steps.consensus.membership_messages import ChangeSettings, GrantPardon, RemoveVoters, removal_text
from actors.steps.consensus.pardon import Pardon
from actors.steps.consensus.schema import Message
from actors.steps.protocol import StepProtocol
from actors.steps.recovery.transfer_messages import TransferKind, transfer_kind
from actors.steps.shared import events
from actors.steps.shared.checkpoint_rules import has_store
from actors.transport.connections.version import SOFTWARE
from sharding.extensions import Hook

log = logging.getLogger("tessera.participant")
MAX_GATHER_S = {"local": 180.0, "lan": 600.0, "wan": 3600.0}
"""Time for the run's participants to find each other, by network profile. With less, a run fails because one machine is
slow to start; with more, a run that lacks a participant takes longer to say so."""
MAX_QUEUE_S = 30 * 86_400.0
"""Replaces `MAX_GATHER_S` for the sites of an invitation, each of which may wait in the queue of its scheduler."""
MAX_DETAILS_WAIT_S = 2.0
"""The longest time that a participant lets others go first in `fetch_details`. With less, more participants of a site
fetch the same; with more, progress is shown later."""
MAX_DETAILS_AFTER_END_S = 9.0
"""This long after the run's end, the report stops waiting for missing details, because the process is about to end."""
_FOREIGN_TRANSFERS = (TransferKind.FILE, TransferKind.SNAPSHOT, TransferKind.TOKENIZER)
"""The transfers that use the step protocol's chunk messages, but belong to a keeper or to an extension."""
_EXTENSIONS: Hook[Callable[[ParticipantParts], list[ParticipantExtension]]] = Hook(
    "actors", "participant_hooks", "extensions"
)
_RESTORES_FOLDERS: Hook[Callable[[ParticipantSpec], bool]] = Hook("actors", "participant_hooks", "restores_folders")
"""Whether people back up, move and restore a participant's folder, so that its vote may be an old copy."""


@dataclass(frozen=True)
class Endpoint:
    """A transport that listens."""

    transport: MeshTransport
    receiver: Receiver
    """What the transport calls."""
    address: str
    """`host:port` to which others connect."""


class ParticipantRuntime:
    """Connects one participant's protocols to its links, shards and disk. It knows nothing of Ray.

    `ParticipantProcess` makes one as soon as its transport listens; simulations make many in one process. Call `start`
    once and `close` at the end. Messages and the results of shards arrive at `handle`, which passes each to the
    protocol or extension that it belongs to. Events for the step protocol wait until the run has begun here: for a
    founder when all founders are found, and at once for a joiner or a restarted process.

    It is not thread-safe: everything runs in one event loop. An error in a background task ends the run through `fail`.
    An error inside a protocol goes to `broken` instead, since only a restart repairs a half-changed state. It
    implements `FaultVictim`.

    Args:
        spec: the participant's name, stage and settings.
        endpoint: where it listens.
        crypto: signs for its identity.
        event_log: takes events for the user.
        make_shards: makes its shards.
        clock: the process's clock, whose monotonic time is that of the event loop.
        rng: chooses members to probe and to gossip with; None: seeded by the system.
        make_faults: makes the hook that injects faults into this participant, if any.
        broken: called with an event for the user if an error has left the state of this participant half changed. The
            process then has to restart. None: such errors are only raised.
        capacity: the `StepSetup.stage_bytes` up to which it can serve a stage; 0 for any.
        machine: see `ParticipantParts`.
        head: what a supervised participant shares with the others at Ray's head.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        endpoint: Endpoint,
        crypto: ParticipantCrypto,
        event_log: EventLog,
        make_shards: MakeShards,
        clock: Clock = SYSTEM_CLOCK,
        rng: random.Random | None = None,
        make_faults: Callable[[ParticipantSpec, FaultVictim], FaultHook | None] = lambda spec, victim: None,
        broken: Callable[[StateInDoubt], None] | None = None,
        capacity: int = 0,
        machine: str = "",
        head: HeadStore | None = None,
    ) -> None:
        self._head = head
        self._on_broken = broken
        self._in_doubt = False
        self.log = event_log
        self.transport = endpoint.transport
        self._clock = clock
        self._crypto = crypto
        folder = Path(spec.folder) if spec.folder else None
        self._storage = StableStorage(
            folder,
            spec.run_id,
            spec.name,
            event_log.add,
            spec.checkpoint.first_timeline,
            notices_copies=any(restores(spec) for restores in _RESTORES_FOLDERS.all()),
        )
        self._first_stage = spec.stage.index
        """The stage with which the run has begun; -1 for a participant that joins."""
        self._acceptor_state = self._storage.acceptor_state()
        """The acceptor state of an earlier process."""
        if self._acceptor_state is not None:
            # The run may have moved the earlier process to another stage.
            stages = self._acceptor_state.decision.assignments.get(self.transport.peer_id)
            spec = spec.serving(stages[-1]) if stages else spec
        self.spec = spec
        self._tasks: set[asyncio.Task[None]] = set()
        self._steps: StepDriver | None = None
        self._checkpoints: RunCheckpoints | None = None
        self.keeping: KeepingDriver | None = None
        """Copies checkpoints once the run has begun, if its members keep them."""
        self.snapshot_copies: SnapshotCopies | None = None
        """Copies snapshots among the nodes once the run has begun, if it does so."""
        self._waiting: list[events.Event] = []
        """Events for the protocol until the run has begun."""
        self.lease_until = -math.inf if spec.is_supervised else math.inf
        """The monotonic time until which the step protocol may act; see `LEASE_S`."""
        self._memory = capacity
        self._profiler = StepProfiler(spec, self.transport, clock.monotonic)
        self.shards = ShardSupervisor(
            spec,
            make_shards,
            self._from_shards,
            self.fail,
            event_log.add,
            self._profiler,
            self._wants_initial,
            founds=self._first_stage >= 0 and not self._storage.began,
        )
        member = LocalMember(
            self.transport.peer_id,
            spec.name,
            spec.stage.index,
            (f"tcp:{endpoint.address}",) if endpoint.address else (),
            capacity=self._memory,
            version=SOFTWARE,
        )
        self.extensions: list[ParticipantExtension] = []
        """The extensions that the run's settings ask for. The list exists this early because building `GossipDriver`
        may already report a stored revocation."""
        self.gossip = GossipDriver(
            member,
            StatementSigner(spec.run_id, crypto, crypto.credential),
            MEMBERSHIP_PROFILES[spec.mesh.profile],
            self.transport.gossip,
            folder,
            self._view_changed,
            event_log.add,
            clock,
            rng,
            self._broken,
        )
        self._peers = PeerLinks(
            self.gossip, self.transport, self.shards.resolve, self._spawn, self.handle, event_log.add, send_limits(spec)
        )
        self._admission = TensorAdmission(spec, self._peers.stage_of)
        parts = ParticipantParts(
            spec=spec,
            crypto=crypto,
            clock=clock,
            transport=self.transport,
            gossip=self.gossip,
            peers=self._peers,
            shards=self.shards,
            log=event_log,
            tell=self.handle,
            spawn=self._spawn,
            broken=self._broken,
            machine=machine,
        )
        self.extensions = [extension for make in _EXTENSIONS.all() for extension in make(parts)]
        self._faults = make_faults(spec, self)
        endpoint.receiver.connect(
            Destinations(self.gossip, self._peers, self._admission, self._current_step_id, self.handle)
        )

    def _view_changed(self, peer_id: str, change: MemberChange) -> None:
        """Pass a change in gossip's members on to the links, or fail if this participant's invitation is revoked."""
        if change is MemberChange.REVOKED:
            revoked = f"the owner of run {self.spec.run_id} has revoked the invitation of {self.spec.name}"
            is_open_run_machine = MachineName.parse(self.spec.name) is not None
            self.fail(revoked if is_open_run_machine else f"{revoked}. Ask the owner for another one")
        else:
            self._peers.view_changed(peer_id)

    # From the mesh to the run

    def start(self, bootstrap: tuple[str, ...]) -> None:
        """Find the mesh through these addresses (host:port), build the shards, and take part in the run."""
        for extension in self.extensions:
            extension.start(bootstrap)
        own = self.gossip.core.record.addresses
        self.gossip.join(tuple(f"tcp:{address}" for address in bootstrap if f"tcp:{address}" not in own))
        self._spawn(self.shards.open())
        if self.log.archive is None and self.spec.folder:
            self.log.history = DecisionHistory(Path(self.spec.folder), self.spec.config_hash, self.log.add)
        if self._acceptor_state is not None:
            self.log.recall(self._acceptor_state)
        if self._storage.began:
            self.log.add(ProcessRestarted(self.spec.name))
            self._begin(())
        elif not self.spec.stage.assigned:
            self.log.add(StageRequested(self.spec.name))
            self._begin(())
        else:
            self._spawn(self._gather())

    async def _gather(self) -> None:
        """Wait until every stage has its replicas; then begin the run with them."""
        layout = self.spec.layout
        listed = self.spec.listed_founders
        wait = FoundersWait(
            MAX_QUEUE_S if self.spec.site.is_awaited else MAX_GATHER_S[self.spec.mesh.profile], needs_all=True
        )
        for extension in self.extensions:
            wait = extension.founders_wait(wait)
        timeout_s = wait.timeout_s
        founders = dict(self.spec.founders)
        try:
            async with asyncio.timeout(timeout_s):
                while not complete(self.gossip.core, layout.stages, layout.replicas, founders, layout.holders_of):
                    self.gossip.changed.clear()
                    await self.gossip.changed.wait()
        except TimeoutError:
            if wait.needs_all:
                absent = missing(self.gossip.core, layout.stages, layout.replicas, founders, layout.holders_of)
                self.log.never_began(
                    f"{self.spec.name} did not find all participants within {timeout_s:.0f} s: {absent}"
                )
                return
        if self.log.ended_at is not None:
            return
        # If several sites begin the run, each writes a file to the store, and checks below that it sees the others'.
        if needs_same_store(self.spec):
            await leave_mark(self.spec, self.transport.peer_id)
        gathered = [(member.peer_id, member.name, member.stage) for member in first_members(self.gossip.core, founders)]
        # After a timeout that an extension tolerates, the run begins with all listed founders, even absent ones.
        members = listed if len(gathered) < len(listed) else gathered
        self._begin(tuple(Voter(peer_id, 0, name, stage) for peer_id, name, stage in members))
        if needs_same_store(self.spec) and self.protocol is not None:
            await check_marks(self.spec, self.protocol.context, lambda why: self.stop(why, failed=True))

    def _begin(self, members: tuple[Voter, ...]) -> None:
        """Make the step protocol; without `members` it joins a run that others have begun.

        The protocol comes first, since all other parts read its context. Then follow the parts that store checkpoints
        and snapshots, the extensions, and the `StepDriver`. Only then does the protocol get the events that have
        waited.
        """
        spec = self.spec
        state = self._acceptor_state
        credential = self._crypto.credential
        # A voter is a key and a *generation*. A process with its predecessor's votes keeps that generation. Any other
        # takes gossip's, which gossip raises above that of an earlier process with a wrong clock.
        own = self.gossip.core.record
        generation = state.generation if state is not None else own.generation
        # A folder from a backup may lack later votes, so its process counts as a new voter.
        if state is not None and self._storage.is_copy and not state.decision.finished:
            generation = max(own.generation, generation + 1)  # see `CopiedVote`
            self.log.add(VoteCopied(spec.name))
        group = self._crypto.group(credential)
        ticket = self._crypto.ticket(credential)
        setup = replace(step_setup(spec), group=group, ticket=ticket)
        for extension in self.extensions:
            setup = extension.amend(setup)
        protocol = StepProtocol(
            setup,
            Voter(self.transport.peer_id, generation, spec.name, spec.stage.index),
            members,
            self._peers.traffic,
            self._crypto,
            self._clock.monotonic(),
            self._owner_signed,
            self._memory,
            state,
            spec.spare,
            profile=self._profiler.take,
            is_owners=self._crypto.owner_signed,
        )
        checkpoints = RunCheckpoints(spec, protocol, self.handle, self.log.add, self.log.records)
        self._checkpoints = checkpoints
        context = protocol.context
        report = self.log.add
        self._admission.settings = lambda: context.setup
        self._admission.slot = lambda: context.paxos.slot
        if self.log.history is not None:
            context.history = self.log.history.since
        # Without a shared store, checkpoints are copied among the nodes of a Ray cluster, or among a club's members.
        if spec.checkpoint.is_on_nodes:
            self.keeping = NodeKeeping(spec, context, self._peers.send, report)
        elif spec.checkpoint.keepers:
            person = person_of(self.transport.peer_id, context.setup.group, context.setup.ticket)
            self.keeping = KeepingDriver(spec, context, person, self._peers.send, report)
        if self.keeping is not None:
            checkpoints.keeping = self.keeping
            self._spawn(self.keeping.keep())
        if spec.copies_snapshots and spec.folder:
            self.snapshot_copies = SnapshotCopies(spec, context, self.shards, self._peers.send, self.handle, report)
            self._spawn(self.snapshot_copies.keep())
            self._spawn(self.snapshot_copies.fetch())
        if spec.checkpoint.is_sealed:
            sign = self._crypto.sign
            checkpoints.sealed = SEALED_STORE.require("checkpoint.trustees")(
                spec, context, sign, self.handle, report, self._spawn, keeping=self.keeping
            )
        for extension in self.extensions:
            extension.begin(spec, context, checkpoints)
        executor = EffectExecutor(
            self.gossip,
            self._peers,
            self.shards,
            self._storage,
            checkpoints,
            self.log,
            self._serve,
            self._spawn,
            self.handle,
            self._head,
        )
        steps = self._steps = StepDriver(
            protocol, executor, self._storage, self._clock, self._faults, self._broken, self._steps_settled
        )
        steps.lease_until = self.lease_until
        self._peers.begin()
        waiting = self._waiting
        self._waiting = []
        for event in (*waiting, events.Tick()):
            steps.handle(event)
        self._spawn(steps.keep_time())

    def handle(self, event: events.Event) -> None:
        """Give an event to those whom it concerns. One for the step protocol is kept until the run has begun."""
        if isinstance(event, events.Received):
            message = event.message
            if not isinstance(message, Message) or transfer_kind(message) in _FOREIGN_TRANSFERS:
                self._handle_beside_steps(event)
                return
        elif isinstance(event, events.PeerUp | events.PeerLost):
            self._handle_beside_steps(event)
        if self._steps is not None:
            self._steps.handle(event)
        else:
            self._waiting.append(event)

    def _handle_beside_steps(self, event: events.Received | events.PeerUp | events.PeerLost) -> None:
        for extension in self.extensions:
            extension.handle(event)
        if self.keeping is not None and (not isinstance(event, events.Received) or _is_for_keepers(event.message)):
            self.keeping.handle(event)
        if self.snapshot_copies is not None:
            self.snapshot_copies.handle(event)

    async def ask(self, request: object) -> object | None:
        """Return the answer of the extension to which a driver's request belongs; None if this run has none."""
        for extension in self.extensions:
            if (answer := await extension.answer(request)) is not None:
                return answer
        return None

    def renew_lease(self, until: float) -> None:
        """Let the step protocol act until this monotonic time. Its next tick handles the events that have waited."""
        self.lease_until = until
        if self._steps is not None:
            self._steps.lease_until = until

    def allow_votes_in_memory(self, ban_restart: Callable[[], bool]) -> None:
        """Go on voting if the disk fails, provided that this call succeeds; see `restart_ban.py`."""
        self._storage.ban_restart = ban_restart

    def _steps_settled(self) -> None:
        if self.snapshot_copies is not None:
            self.snapshot_copies.settled()
        if self._steps is not None:
            for extension in self.extensions:
                extension.settled(self._steps.protocol.context)

    def _from_shards(self, event: events.Event) -> None:
        """Pass an event of the shards to the protocol, after the keeper, gossip and admission have taken note of it."""
        if isinstance(event, events.PartSaved | events.StageFinalized) and self.keeping is not None:
            self.keeping.wake()
        if isinstance(event, events.SnapshotsListed) and self.snapshot_copies is not None:
            self.snapshot_copies.folder_changed()
        if isinstance(event, events.StageFinalized) and self._checkpoints is not None:
            event = self._checkpoints.with_header(event)
        if isinstance(event, events.ShardsReady):
            if self.gossip.core.record.state is MemberState.JOINING:
                self.gossip.update(state=MemberState.ACTIVE, devices=event.devices)
            elif self.gossip.core.record.devices != event.devices:
                self.gossip.update(devices=event.devices)
            self._admission.gradient_length = event.gradient_length
            self._admission.state_length = event.state_length
        self.handle(event)

    def _wants_initial(self) -> bool:
        """Whether the shards need the initial weights.

        They do if the run is at commit 0, and this participant has begun it or has no replica to fetch them from.
        """
        # A resumed run never needs them. Any other run does until it has begun here.
        if self.spec.checkpoint.resumed is not None or self.protocol is None:
            return self.spec.checkpoint.resumed is None
        context = self.protocol.context
        stage = self.spec.stage.index
        others = {replica.peer_id for replica in context.view.replicas(stage)} - {
            context.me.peer_id,
            *context.peers.gone,
        }
        # After a rollback to commit 0, no replica may have the initial weights any more.
        was_rolled_back = self.spec.is_supervised and bool(context.decision.rollbacks)
        return context.step <= 0 and (stage == self._first_stage or not others or was_rolled_back)

    def _serve(self, stage: int) -> None:
        """Serve the stage that the run has assigned to this participant."""
        self.spec = self.spec.serving(stage)
        self._admission.serve(self.spec)
        self.gossip.update(stage=stage)
        self.log.add(StageServed(self.spec.name, stage, self.spec.stage.first_layer, self.spec.stage.last_layer))
        self.shards.serve(self.spec)

    # Ends

    def _broken(self, event: object, error: Exception) -> None:
        """Report an error in handling an event, and ask for a restart: the process's state is no longer reliable."""
        message = getattr(event, "message", event)
        peer = getattr(event, "peer", "")
        sender = f" from {self.gossip.name_of(peer)}" if message is not event else ""
        if self._on_broken is not None and not self._in_doubt:
            self._in_doubt = True
            self._report_error(error)
            self._on_broken(StateInDoubt(self.spec.name, f"{type(message).__name__}{sender}", reason_of(error)))

    def _report_error(self, error: BaseException) -> None:
        if (traced := worker_raised(self.spec.name, error)) is not None:
            self.log.add(traced)

    def fail(self, reason: str) -> None:
        """End the run because this participant cannot continue."""
        self.log.is_at_fault |= not self.failure
        if self._steps is None:
            self.log.never_began(reason)
        self.handle(events.LocalFailure(reason))

    def stop(self, reason: str, *, save: bool = False, failed: bool = False) -> None:
        """End the run for all, because a user wants it or its driver has `failed`. `save`: after a last checkpoint."""
        if self._steps is None:
            self.log.never_began(reason, stopped=not failed)
        saves = save and self._steps is not None
        self.handle(events.SaveAndStop(reason) if saves else events.StopRequested(reason, failed))

    def leave(self, reason: str) -> None:
        """Leave the run as soon as it can go on without this participant."""
        # In a club of labs with a cut of the model for each majority, the run saves and ends, and the lab may return.
        if self.spec.mesh.hands_over:
            self.interrupt(reason)
            return
        if self._steps is None:
            for extension in self.extensions:
                extension.left_before_begin(reason)
        if self.log.ended_at is None:
            self.gossip.update(state=MemberState.DRAINING)
        if isinstance(self.keeping, NodeKeeping):
            self.keeping.begin_leaving()
        self.handle(events.LeaveRequested(reason))

    def interrupt(self, reason: str) -> None:
        """Save the newest commit at once, and end. Only a member of a club or an awaited site can come back then."""
        self._storage.go_away()
        if self._steps is None:
            self.log.left(reason)
        else:
            self.handle(events.Interrupted())

    def revoke(self, statements: Iterable[bytes]) -> None:
        """Revoke invitations; the run's owner has signed each statement."""
        self.gossip.revoke(statements)

    def remove_voters(self, message: RemoveVoters) -> None:
        """Remove permanently lost voters from the quorum; the run's owner has signed the message."""
        self.handle(events.Received(self.transport.peer_id, message))

    def pardon(self, pardon: Pardon) -> None:
        """Give the voters a pardon that the run's owner has signed."""
        self.handle(events.Received(self.transport.peer_id, GrantPardon(pardon)))

    def change_settings(self, order: ChangeOrder) -> None:
        """Give the voters a change of settings that the run's owner has signed, or a club has agreed on."""
        self.handle(events.Received(self.transport.peer_id, ChangeSettings(order)))

    def _owner_signed(self, message: RemoveVoters) -> bool:
        body = removal_text(self.spec.run_id, message.view_number, message.voters)
        try:
            return self._crypto.owner_signed(body, bytes.fromhex(message.signature))
        except ValueError:
            return False

    async def close(self) -> None:
        """Leave the mesh, and release links and shards."""
        if self._faults is not None:
            self._faults.close()
        for extension in self.extensions:
            extension.close()
        await self.gossip.leave()
        for task in list(self._tasks):
            task.cancel()
        self.shards.close()
        await self.transport.close()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a task until the participant closes. An error in it ends the run."""
        task: asyncio.Task[None] = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("%s: %s", self.spec.name, error, exc_info=error)
            if not self._in_doubt:  # otherwise the process restarts, and the run goes on
                self._report_error(error)
                self.fail(describe_failure(self.spec, error))

    # Fault injection

    def shard_processes(self) -> list[int]:
        """Return the process ids of the shards."""
        return self.shards.processes

    def slow_down(self, factor: float, seconds: float) -> None:
        """Make the shards' jobs take `factor` times as long, for `seconds`."""
        self.shards.slow_down(factor, seconds)

    def cut_off(self, keep: Callable[[str, int, int], bool] | None, *, both: bool) -> None:
        """Cut the links to all participants but those whose (name, stage, replica) are kept; None heals."""
        kept = None if keep is None else {name for name, *place in self.spec.places if keep(name, *place)}
        self._peers.cut_off(kept, both=both)

    # State

    @property
    def protocol(self) -> StepProtocol | None:
        """The step protocol; None before the run has begun."""
        return self._steps.protocol if self._steps is not None else None

    def _current_step_id(self) -> int:
        return self._steps.protocol.context.step_id if self._steps is not None else 0

    @property
    def failure(self) -> str:
        """Why the run failed here; empty otherwise."""
        return self.log.failure(self.protocol)

    def phase(self) -> RunPhase:
        """Return how far the run is here; see `EventLog.phase`."""
        phase = self.log.phase(self.protocol)
        return RunPhase.SERVING if phase is RunPhase.TRAINING and not self.spec.trains else phase

    @property
    def waits_alone(self) -> bool:
        """Whether it waits for other participants without a limit."""
        return any(extension.waits_alone for extension in self.extensions)

    @property
    def alone(self) -> bool:
        """Whether no participant that serves a stage of the run can be reached."""
        return self._peers.alone

    @property
    def joining(self) -> bool:
        """Whether this process waits to become a voter of a run that others have begun."""
        protocol = self.protocol
        return protocol is not None and not protocol.is_admitted and not protocol.finished

    @property
    def keeps_report(self) -> bool:
        """Whether this participant writes the report and renews the claim of the store when no driver does.

        That is the first reachable member of the view; guests and sites without the store come last. Each of several
        founding sites has a driver and a report of its own, and so chooses among its own participants.
        """
        if self._steps is None:
            return False
        context = self._steps.protocol.context
        mesh = self.spec.mesh
        members = list(context.view.members)
        if mesh.participants and self.spec.site.chooses_start:
            members = [member for member in members if member.name in mesh.participants]
        candidates = [member.peer_id for member in members if member.peer_id in context.peers.reachable]
        guests = set(context.decision.tickets.values())
        candidates = [peer for peer in candidates if peer not in guests] or candidates
        return (
            next(chain((peer for peer in candidates if has_store(context, peer)), candidates), "")
            == self.transport.peer_id
        )

    def fetch_details(self, era: int, step: int, *, among_others: bool = False) -> None:
        """Ask voters for the missing details of the records from a step on. Guests skip this: they may be thousands.

        In a large run, a participant without a vote gets only summaries of commits; see `event_log.py`.
        `among_others`: a driver asks all participants of its site. Each waits a different time, so that few fetch.
        """
        if self._steps is None or not self.log.lacking(era, step):
            return
        context = self._steps.protocol.context
        waits = among_others and self.log.ended_at is None
        # The hash of the peer id staggers the participants without any message between them.
        turn_s = MAX_DETAILS_WAIT_S * zlib.crc32(context.me.peer_id.encode()) / 2**32 if waits else 0.0
        is_late = self.log.has_ended_for(MAX_DETAILS_AFTER_END_S)
        if is_late or context.me.peer_id in context.decision.tickets.values():
            self.log.do_without_details()
        elif wanted := self.log.lacking(era, step, turn_s):
            self.handle(events.DetailsWanted(wanted))

    def voters_with_tickets(self) -> list[MemberRecord]:
        """Return the records of the live voters that have come with a ticket."""
        core = self.gossip.core
        own = replace(core.record, ticket=self._crypto.ticket(self._crypto.credential))
        records = [record for record in (own, *(core.records[peer] for peer in core.live)) if record.ticket]
        return [record for record in records if self.protocol and self.protocol.context.view.member(record.peer_id)]

    def standstill(self) -> Standstill | None:
        """Return for how long and why the run stands still, as far as is known here."""
        if self.protocol is None:
            return None
        now = self._clock.monotonic()
        disk_error = self._storage.why_votes_are_held
        return find_standstill(self.protocol, self.log, now, has_lease=now < self.lease_until, disk_error=disk_error)

    def status(self) -> MeshStatus:
        """Return the state of the whole run as this participant sees it."""
        status = describe_run(self, self.protocol, self.keeping.copies if self.keeping is not None else None)
        status = replace(status, standstill=self.standstill())
        for extension in self.extensions:
            status = extension.describe(status)
        return status


def _is_for_keepers(message: object) -> bool:
    return isinstance(message, FilesKept) or transfer_kind(message) is TransferKind.FILE
