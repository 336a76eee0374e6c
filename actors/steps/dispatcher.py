"""Finds the part that handles a message, an event or a timer, and decides which messages are admitted at all.

The step protocol consists of *parts*, each with one job (`shared/part.py`). Every message, event and timer has one part
that handles it. A *hook* is a method that is called on all parts (`shared/hooks.py`). Messages can overtake the
decision that they depend on, so early ones wait in a `ReorderBuffer`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

from actors.run_events.participant import ClaimRefused, PeerUnreachable
from actors.steps.consensus.leader_messages import Plan, StartAveraging
from actors.steps.consensus.membership_messages import ChangeSettings
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.consensus.schema import AskingMessage, Channel, Message, SlotMessage, StepMessage
from actors.steps.member.decision_transfer import CARRIERS, ThinMessages
from actors.steps.member.leader import Leader
from actors.steps.member.leader_election import LeaderElection
from actors.steps.member.roster_transfer import RosterTransfer
from actors.steps.pipeline.messages import Forward
from actors.steps.recovery.checkpoint_messages import (
    CheckpointAnnounced,
    PartWritten,
    SaveOwed,
    StageComplete,
    StillSaving,
    StoreAccess,
)
from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.recovery.local_snapshots import LocalSnapshots
from actors.steps.recovery.transfer_messages import transfer_kind
from actors.steps.sender_rules import Rule, all_rules
from actors.steps.shared import events
from actors.steps.shared.effects import SuspectPeer
from actors.steps.shared.events import Event
from actors.steps.shared.hooks import Hooks
from actors.steps.shared.parameter_hashes import awaits_hash
from actors.steps.shared.part import Part
from actors.steps.shared.shard_jobs import Payload
from actors.steps.shared.step_state import StepContext

# Messages kept for one peer, and bytes of their tensors. Beyond that, the peer's oldest messages are dropped. The
# transport stops reading a peer earlier: at 256 MiB, plus the message that it has begun.
MAX_MESSAGES = 4096
MAX_BYTES = 512 << 20

ORDER: tuple[tuple[type[Part], type[Part], str], ...] = (
    (Leader, LeaderElection, "the election may let this participant lead the slot, which the leader has to know first"),
    (
        LocalSnapshots,
        StateFetcher,
        "what the local disk or the checkpoint store has is not fetched from other replicas",
    ),
)
"""Parts of which the first sees each hook before the second, and why. All others see it in any order."""
ADMITTING = {"slot_begun", "parameters_ready", "parameters_hashed"}
"""The hooks after which the messages in the `ReorderBuffer` are tried again."""
FOUNDERS_ONLY = (CheckpointAnnounced, PartWritten, StageComplete, StillSaving, SaveOwed, StoreAccess, ChangeSettings)
"""The messages that are ignored if they come from a contributor of an open run."""
MAX_OWN_MESSAGES = 100_000
"""The most messages that a participant may send to itself within one event. More are a bug."""

Arrange = Callable[[list[Part]], None]
"""Puts parts into another order."""


@dataclass
class _Share:
    """The messages that are kept of one peer. Limits apply to each peer, so that none can push out another's."""

    kept: deque[tuple[int, object, Payload]] = field(default_factory=deque)
    """Each message with its position in the order of arrival over all peers, and its payload."""
    nbytes: int = 0


class ReorderBuffer:
    """Keeps messages that arrive before the decision or the parameters that they are about, in their order."""

    def __init__(self) -> None:
        self._shares: dict[str, _Share] = {}
        self._places = count()

    def keep(self, peer: str, message: object, payload: Payload = ()) -> None:
        """Keep a message."""
        share = self._shares.setdefault(peer, _Share())
        share.kept.append((next(self._places), message, payload))
        share.nbytes += _size(payload)
        while len(share.kept) > MAX_MESSAGES or (share.nbytes > MAX_BYTES and len(share.kept) > 1):
            share.nbytes -= _size(share.kept.popleft()[2])

    def take(self) -> list[tuple[str, object, Payload]]:
        """Return and forget all messages. Some may be kept again, as they are still early."""
        taken = {
            place: (peer, message, payload)
            for peer, share in self._shares.items()
            for place, message, payload in share.kept
        }
        self._shares.clear()
        return [taken[place] for place in sorted(taken)]


def _size(payload: Payload) -> int:
    return sum(getattr(part, "nbytes", 0) for part in payload) if isinstance(payload, tuple) else 0


class AllParts(Hooks):
    """Calls each hook on all parts that override it.

    Args:
        parts: in the order in which they see hooks, but for `ORDER`.
    """

    def __init__(self, parts: Sequence[Part]) -> None:
        ordered = in_order(parts)
        for name, hook in vars(Hooks).items():
            if not name.startswith("_"):
                overriding = [part for part in ordered if getattr(type(part), name) is not hook]
                setattr(self, name, partial(self._call, name, overriding))
        self.admits_more = False
        """Whether messages that were kept may be admitted now."""

    def _call(self, hook: str, parts: list[Part], *arguments: object, **named: object) -> None:
        for part in parts:
            getattr(part, hook)(*arguments, **named)
        self.admits_more |= hook in ADMITTING


def with_helpers(parts: Sequence[Part]) -> list[Part]:
    """Return the parts, and all that they own."""
    return [owned for part in parts for owned in (part, *with_helpers(part.helpers))]


def in_order(parts: Sequence[Part]) -> list[Part]:
    """Return the parts in their order, each moved behind those that `ORDER` puts before it."""
    unplaced = list(parts)
    ordered = list[Part]()
    while unplaced:
        waiting = tuple(after for before, after, _ in ORDER if any(isinstance(part, before) for part in unplaced))
        next_part = next(part for part in unplaced if not isinstance(part, waiting))
        unplaced.remove(next_part)
        ordered.append(next_part)
    return ordered


class Dispatcher:
    """Hands each event to the one part that handles it, and then all that follows from it at this participant.

    Only `StepProtocol.handle` calls it. It checks a message before any part sees it. One about an earlier step or slot
    is ignored. One that is early waits in a bounded buffer until its decision or its parameters are here. One that
    breaks its rule in `sender_rules.py` is dropped and reported. So a part can rely on those checks, and need not
    repeat them.

    Messages that a part sends to its own participant are handled after that part has returned, within the same call.
    Two parts that handle the same thing, or that send each other messages without end, fail an assertion.

    Args:
        context: shared state; its `everyone` becomes all parts.
        parts: all parts of the protocol.
        arrange: changes the order in which parts see hooks; simulations prove with it that the order does not matter.
        rules: sender rules that take the place of the usual ones.
    """

    def __init__(
        self,
        context: StepContext,
        parts: Sequence[Part],
        arrange: Arrange = lambda parts: None,
        rules: Mapping[type[Message], Rule] | None = None,
    ) -> None:
        self._context = context
        self._rules = {**all_rules(), **(rules or {})}
        self._reorder_buffer = ReorderBuffer()
        self._named: set[tuple[str, type[Message]]] = set()
        """The (peer, message class) pairs for which the user has been told of a broken sender rule."""
        self._handlers: dict[type | str, Callable[..., object]] = {}
        for part in with_helpers(parts):
            for key, method in part.handlers.items():
                assert key not in self._handlers, f"{type(part).__name__} is not the only part that handles {key}"
                self._handlers[key] = getattr(part, method)
        rosters = next((part for part in parts if isinstance(part, RosterTransfer)), None) or RosterTransfer(context)
        self.thin_messages = ThinMessages(context, rosters)
        arranged = list(parts)
        arrange(arranged)
        self._everyone = context.everyone = AllParts(arranged)

    def handle(self, event: Event) -> None:
        """Handle an event, and all messages that this participant sends to itself because of it.

        In a large mesh, one message may be an envelope with the messages of other members. Those are handled in turn.
        """
        context = self._context
        self._dispatch(event)
        while not context.failed and (unwrapped := context.mesh.next_unwrapped()) is not None:
            self._receive(*unwrapped, ())
            self._settle()
        self._settle()

    def _settle(self) -> None:
        """Handle the messages that the last event has made ready, until none is left.

        These are, in order: messages whose roster (a decision's list of members) has been fetched, messages whose
        tensor has come over a direct link, early messages that may be admitted now, and this participant's own
        messages.
        """
        context = self._context
        released = self.thin_messages.rosters.released
        while released and not context.failed:
            self._receive(*released.pop(0), ())
        while context.paths.released and not context.failed:
            self._receive(*context.paths.released.pop(0))
        iterations = 0
        while (context.inbox or self._everyone.admits_more) and not context.failed:
            iterations += 1
            assert iterations < MAX_OWN_MESSAGES, f"{context.me.name} sends messages to itself without end"
            if self._everyone.admits_more:
                self._everyone.admits_more = False
                for kept in self._reorder_buffer.take():
                    self._receive(*kept)
            else:
                self._receive(context.me.peer_id, *context.inbox.pop(0))

    def _dispatch(self, event: Event) -> None:
        if isinstance(event, events.Received):  # nearly all are messages
            self._receive(event.peer, event.message, event.tensors)
            return
        match event:
            case events.Computed() if not self._context.finished:  # and most others are these
                self._handlers[events.Computed](event)
            case events.PeerUp(peer, name, ticket, presumed, capacity, group):
                self._context.peers.groups[peer] = group or self._context.peers.groups.get(peer, "")
                self._context.peers.capacities[peer] = capacity
                self._peer_up(peer, name, ticket, presumed=presumed)
            case events.PeerLost():
                self._peer_lost(event)
            case events.Tick(stalled_s) if not self._context.finished:
                self._tick(stalled_s)
            # The report of a run is completed after its end, so this event is handled then, too.
            case events.DetailsWanted():
                self._handlers[type(event)](event)
            case events.StopRequested(reason, failed):
                self._context.fail(reason, stopped=not failed)
            case events.LocalFailure(reason) if not self._context.finished:
                self._context.fail(reason, alone=True)
            case _ if not self._context.finished:
                self._handlers[type(event)](event)

    # Peers and time

    def _peer_up(self, peer: str, name: str, ticket: str, *, presumed: bool) -> None:
        """Record a reachable peer, and tell all parts. `presumed`: its link is made on demand, and has yet to form."""
        peers = self._context.peers
        if name:
            peers.names[peer] = name
        if ticket:
            peers.tickets[peer] = ticket
        # Nothing changes for a reachable peer, unless its presumed link has now formed.
        if peer in peers.reachable and (presumed or peer not in peers.presumed):
            return
        if presumed:
            peers.presumed.add(peer)
        else:
            peers.presumed.discard(peer)
        peers.reachable.add(peer)
        peers.gone.pop(peer, None)
        peers.ended.discard(peer)
        if peers.presumed and not presumed:
            self._context.mesh.link_formed(peer)
        if not self._context.finished:
            self._everyone.peer_up(peer)

    def _peer_lost(self, lost: events.PeerLost) -> None:
        context = self._context
        peer = lost.peer
        if lost.gone and peer not in context.peers.gone and not lost.said_goodbye:
            context.notify(PeerUnreachable(context.named(peer), lost.reason))
        if lost.is_refused or lost.said_goodbye:
            context.peers.ended.add(peer)
        context.lose_peer(peer, lost.reason, gone=lost.gone)

    def _tick(self, stalled_s: float) -> None:
        """Handle the passing of time: catch up after a stall, have overdue peers probed, and fire expired timers."""
        context = self._context
        if stalled_s:
            context.timeouts.extend_after_stall(stalled_s, context.now)
            for member in context.view.members:
                if member.peer_id in context.peers.reachable:
                    context.greet(member.peer_id, DecisionRequest(context.decision.slot))
        for peer, reason in context.timeouts.overdue_peers(context.now).items():
            if peer != context.me.peer_id:
                context.out.append(SuspectPeer(peer, reason))
        for key, text in context.timeouts.expired(context.now):
            assert isinstance(key, tuple)
            self._handlers[key[0]](*key, text)

    # Messages

    def _receive(self, peer: str, message: Any, payload: Payload) -> None:
        """Check a message, and call its handler unless the message has to wait.

        In a large run, a message names the large parts of a decision only by hash; `ThinMessages` restores them. All
        transfers share the messages for chunks, so the `TransferKind` of such a message selects its handler.
        """
        if peer in self._context.peers.reachable:
            self._context.peers.heard_at[peer] = self._context.now
        if type(message) not in self._handlers:  # a run has only the parts that it uses
            self._context.ignore("a message of another kind of run")
            return
        rule = self._rules[type(message)]
        if self._admits(peer, message, payload) and (rule is None or self._keeps(rule, peer, message)):
            handler = self._handlers[type(message)]
            if (kind := transfer_kind(message)) is not None:
                handler = self._handlers.get(f"{type(message).__name__} of {kind}", handler)
            if type(message) in CARRIERS and (message := self.thin_messages.whole(peer, message)) is None:
                return
            if message.channel is Channel.CONTROL:
                handler(peer, message)
            elif not self._context.paths.holds_back(peer, message, payload):
                handler(peer, message, payload)

    def _admits(self, peer: str, message: Message, payload: Payload) -> bool:
        """Whether a message is handled now. Otherwise it is ignored, or kept in the `ReorderBuffer`.

        The message's base class (`consensus/schema.py`) decides. A `StepMessage` has to be about the present step, and
        a `SlotMessage` about the present slot. The sender of an `AskingMessage` is sent any decision that it has
        missed.
        """
        context = self._context
        if not context.setup.trains and isinstance(message, StepMessage | Plan | StartAveraging):
            context.ignore("work in a run that does not train")
            return False
        if isinstance(message, FOUNDERS_ONLY) and not context.trust.has_say(peer):
            context.ignore("a contributor's word about checkpoints or settings")
            return False
        match message:
            case StepMessage():
                return self._admits_work(peer, message, payload)
            case SlotMessage(slot=slot) if slot != context.paxos.slot:
                self._other_slot(peer, message)
                return False
            case SlotMessage() if message.after_update and (context.held.applying is not None or awaits_hash(context)):
                self._reorder_buffer.keep(peer, message)
                return False
            case AskingMessage(slot=slot):
                context.send_newer_decision(peer, slot)
        if context.finished and not message.after_end:
            return False
        return not message.members_only or context.view.member(peer) is not None

    def _keeps(self, rule: Rule, peer: str, message: Message) -> bool:
        """Whether a message obeys its sender rule. A peer that breaks one is reported once for each message class."""
        context = self._context
        kind = type(message)
        wrong = rule(context, peer, message) if peer != context.me.peer_id else ""
        if wrong:
            context.ignore("a message that its sender may not send")
            if (peer, kind) not in self._named:
                self._named.add((peer, kind))
                context.notify(ClaimRefused(context.named(peer), kind.__name__, wrong))
            self._everyone.claim_refused(peer, message, wrong)
        return not wrong

    def _admits_work(self, peer: str, message: StepMessage, payload: Payload) -> bool:
        """Whether a step's work is handled now. Early work is kept for later, and stale work is ignored."""
        context = self._context
        steps_ahead = message.step_id - context.step_id
        if steps_ahead < 0 or context.finished:
            context.ignore(f"{type(message).__name__.lower()} of an earlier step")
        elif steps_ahead > 0 or self._may_be_steered(message) or (message.needs_parameters and not context.ready):
            self._reorder_buffer.keep(peer, message, payload)
        elif context.view.member(peer) is None:
            context.ignore("work from a participant without a vote")
        else:
            return True
        return False

    def _may_be_steered(self, message: StepMessage) -> bool:
        """Whether a step's first activation has overtaken a decision, in a run whose owner can change its settings.

        That decision may have changed the settings of this step, so the activation has to wait for it.
        """
        context = self._context
        if not isinstance(message, Forward) or context.setup.steering is None:
            return False
        return message.route.plan[0] > context.paxos.slot and not context.plan.routes

    def _other_slot(self, peer: str, message: SlotMessage) -> None:
        """Handle a message about another slot: help a sender that is behind, or keep the message and catch up."""
        context = self._context
        if message.slot < context.paxos.slot:
            if not message.is_answer:
                context.send_newer_decision(peer, message.slot - 1)
            context.ignore("about a decided slot")
            return
        self._reorder_buffer.keep(peer, message)
        if message.from_leader:
            context.send(peer, DecisionRequest(context.decision.slot))
