"""Passing control messages along the tree. The other parts send and receive as if each two members had a link.

In a large mesh, `wrap` takes the messages of an event that would need a new link. What is for many members goes down
the tree in a `Spread`, with one signature. Anything else is `Relayed` on a path; see `paths.py` for paths that fail.
Tensors never take the tree, nor do messages between two voters.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from actors.steps.consensus.messages import DecisionRequest
from actors.steps.consensus.proof import Signatures
from actors.steps.consensus.schema import Channel, Message
from actors.steps.large_mesh.envelopes import Envelopes, SignedItems, registry_of
from actors.steps.large_mesh.messages import Arrived, Relayed, Spread
from actors.steps.large_mesh.paths import DIRECT, Paths
from actors.steps.large_mesh.size import is_large
from actors.steps.large_mesh.tree import MAX_LEVELS, Tree, tag_of
from actors.steps.shared.effects import EVERYONE, Effect, Send
from actors.steps.shared.step_state import StepContext
from actors.transport.wire.errors import WireError

CONTACT_HEARTBEATS = 10
"""A link that the other side has used is taken for this long, rather than the tree."""
MAX_CONTENTS = 480 << 10
"""Bytes of the messages in an envelope, and of those for all beside them. A larger message needs a link."""
STALE_SLOTS = 16
"""An envelope that is older by more decisions may be a replay. Its author gets the newest decision instead."""


class Forwarder:
    """Wraps what this participant sends, unwraps what it receives, and passes on the envelopes of others.

    Args:
        context: shared state.
        signatures: of this participant.
        kinds: all message classes.
        contacts: see `LargeMesh.contacts`. Old ones are removed here.
        started_at: when this participant began to listen.
    """

    def __init__(
        self,
        context: StepContext,
        signatures: Signatures,
        kinds: Iterable[type[Message]],
        contacts: dict[str, float],
        started_at: float,
    ) -> None:
        self._context = context
        self._contacts = contacts
        self.unwrapped: deque[tuple[str, object]] = deque()
        """Messages that envelopes have brought, with their authors. They are handled within the same event."""
        self._registry = registry_of(tuple(kinds))  # type: ignore[arg-type]  # classes can be hashed
        self._envelopes = Envelopes(context, signatures)
        self._paths = Paths(context, self._envelopes, started_at)
        self._owed: dict[str, list[int]] = {}
        """Author -> numbers of its envelopes that are not confirmed yet."""
        self._owed_since = math.inf
        self._heard_at = started_at
        """When a voter's message last came."""
        self._probes = 0

    @property
    def tree(self) -> Tree:
        """Of the present view."""
        return self._paths.tree

    # What is sent

    def wrap(self, effects: list[Effect]) -> list[Effect]:
        """Return the effects of an event, with envelopes in place of the messages that need them."""
        context = self._context
        far = [place for place, effect in enumerate(effects) if type(effect) is Send and self._is_far(effect)]
        if far or self._confirms_now:
            effects = self._with_envelopes(effects, far)
        is_needed = (is_large(context) or self._paths.has_unconfirmed) and not (context.finished or context.failed)
        if is_needed and not context.timeouts.is_running(("forward",)):
            context.timeouts.after(context.now, ("forward",), context.setup.heartbeat_s, "")
        return effects

    def _with_envelopes(self, effects: list[Effect], far: Sequence[int]) -> list[Effect]:
        """The envelopes take the place of the first far message, which is after a saved vote and before the end."""
        sends: list[Send] = []
        others: list[Effect] = []
        for place in far:
            send = effects[place]
            assert isinstance(send, Send)
            for told in self._context.mesh.intercept(send):
                if isinstance(told, Send) and (told is send or self._is_far(told)):
                    sends.append(told)
                else:
                    others.append(told)
        first = far[0] if far else 0
        places = set(far)
        later = (effect for place, effect in enumerate(effects) if place >= first and place not in places)
        return [*effects[:first], *others, *self._wrapped(sends), *later]

    def _is_far(self, send: Send) -> bool:
        """Whether a message needs an envelope."""
        context = self._context
        message = send.message
        if send.to == EVERYONE:
            return True
        assert isinstance(message, Message)
        if message.channel is not Channel.CONTROL or message.is_direct or not is_large(context):
            return False
        if context.view.has_vote(send.to) and context.view.has_vote(context.me.peer_id):
            return False
        since = context.now - CONTACT_HEARTBEATS * context.setup.heartbeat_s
        return self._contacts.get(send.to, -math.inf) < since

    @property
    def _confirms_now(self) -> bool:
        """A leader has many envelopes to confirm. It does so with the next that it spreads."""
        context = self._context
        if not self._owed:
            return False
        is_due = context.now >= self._owed_since + context.setup.heartbeat_s
        return is_due or context.finished or context.paxos.proposer is None

    def _wrapped(self, sends: Sequence[Send]) -> Iterator[Send]:
        context = self._context
        common: list[tuple[object, bytes]] = []
        single: dict[str, list[bytes]] = {}
        last: object = None
        content = b""
        for send in sends:
            if send.message is not last:
                last = send.message
                content = self._encoded(send.message)
            if not 0 < len(content) <= MAX_CONTENTS - 32:  # if it does not fit its schema, the link says so
                yield from self._over_links(send)
            elif send.to == EVERYONE:
                common.append((send.message, content))
            elif send.to in context.peers.reachable:
                single.setdefault(send.to, []).append(content)
        is_voter = context.me.peer_id in self.tree.voters
        spreads = is_voter and (bool(common) or len(single) > context.setup.fanout)
        repeated = set(single)
        if spreads or self._confirms_now:
            spreads |= is_voter and len(self._owed) > context.setup.fanout
            for author, numbers in self._owed.items():
                single.setdefault(author, []).append(self._encoded(Arrived(tuple(numbers))))
            self._owed = {}
            self._owed_since = math.inf
        if spreads:
            yield from self._spread(common, single)
        elif common:
            yield from self._spread_by_voter([content for _, content in common])
        for to, contents in single.items():
            for batch in _batches(contents, len):
                yield from self._paths.send(to, batch, repeats=to in repeated)

    def _encoded(self, message: object) -> bytes:
        try:
            return self._registry.encode(message)
        except WireError:
            return b""

    def _over_links(self, send: Send) -> list[Send]:
        context = self._context
        members = context.view.peers & context.peers.reachable - {context.me.peer_id}
        return [Send(peer, send.message) for peer in sorted(members)] if send.to == EVERYONE else [send]

    def _spread(self, common: Sequence[tuple[object, bytes]], single: dict[str, list[bytes]]) -> Iterator[Send]:
        """Send down the tree, as a voter. `single` keeps what cannot take that way."""
        context = self._context
        paths = self._paths
        for voter in self.tree.voters:
            if voter != context.me.peer_id and voter in context.peers.reachable:
                yield from (Send(voter, message) for message, _ in common)
        for_all = [content for _, content in common]
        for peer in paths.members_on_detours() if for_all else ():
            yield from paths.send(peer, for_all, repeats=False)
        below = sorted(to for to in single if to in context.view.peers and to not in self.tree.voters)
        items = [(tag_of(to), content) for to in below if not paths.is_on_detour(to) for content in single.pop(to)]
        for batch in list(_batches(items, lambda item: len(item[1]) + 32)) or [[]]:
            yield from self._pass_down(self._envelopes.spread(for_all, batch), "")
            for_all = []

    def _spread_by_voter(self, common: Sequence[bytes]) -> list[Send]:
        """Ask a voter to send down the tree."""
        context = self._context
        voters = [peer for peer in (context.leader.peer_id, *self.tree.voters) if peer in context.peers.reachable]
        content = self._encoded(self._envelopes.spread(common, ()).spread)
        chosen = list(dict.fromkeys(voters))[: context.view.tolerated + 1]
        return [send for voter in chosen for send in self._paths.send(voter, [content], repeats=True)]

    def _pass_down(self, signed: SignedItems, sender: str) -> Iterator[Send]:
        """Give each child what is for its range."""
        spread = signed.spread
        paths = self._paths
        me = self._context.me.peer_id
        if spread.low >= spread.high:
            return
        reachable = self._context.peers.reachable
        spans = self.tree.spans((spread.low, spread.high), spread.level)
        for span in spans:
            if (part := signed.part(*span, passes_on=True)) is None:
                continue
            child = self.tree.branch(span, spread.level).forwarder(reachable.__contains__)
            if child == me:
                yield from self._pass_down(signed.narrowed(part), sender)
            elif child:
                yield Send(child, part)
        if not spans:
            leaves = {
                *map(paths.peer_of, set(signed.tags)),
                *(self.tree.within((spread.low, spread.high)) if spread.common else ()),
            }
            for peer in sorted(leaves & reachable - {me, sender, spread.author}):
                if (part := signed.for_peer(peer)) is not None:
                    yield Send(peer, part)

    # What arrives

    def spread(self, peer: str, message: Spread, *, by_tree: bool = True) -> None:
        """Pass an envelope down the tree, and take what is for this member."""
        context = self._context
        me = self._context.me.peer_id
        is_possible = 0 <= message.level <= MAX_LEVELS + 1 and (message.level > 0 or peer == message.author)
        signed = self._envelopes.checked(message) if is_possible and self._is_known(message.author) else None
        if signed is None:
            context.ignore("an envelope that its author has not signed")
            return
        if message.slot >= context.decision.slot - STALE_SLOTS:
            context.out += self._pass_down(signed, peer)
            if message.level == 0:
                self._pass_aside(signed)
        mine = tag_of(me)
        is_new = partial(self._envelopes.is_new, message.author, message.serial)
        contents = list(message.common if message.common and is_new() else ())
        contents += [
            one for place, (tag, one) in enumerate(message.items, message.first) if tag == mine and is_new(place)
        ]
        if contents and message.author != me:
            if by_tree and message.author in self.tree.voters:
                self._paths.tree_heard()
            self._open(message, contents)

    def _pass_aside(self, signed: SignedItems) -> None:
        """Pass another member's envelope to those that are not below this voter."""
        context = self._context
        paths = self._paths
        for peer in (*self.tree.voters, *paths.members_on_detours()):
            part = signed.for_peer(peer)
            if part is None or peer == context.me.peer_id or peer not in context.peers.reachable:
                continue
            is_voter = peer in self.tree.voters
            context.out += [Send(peer, part)] if is_voter else paths.send(peer, [self._encoded(part)], repeats=False)

    def relayed(self, peer: str, message: Relayed) -> None:
        """Pass an envelope to the next participant of its path, or take it. Only its receiver checks the signature."""
        context = self._context
        path = message.path
        mine = tag_of(self._context.me.peer_id)
        place = path.index(mine) if mine in path else -1
        follows = peer == message.author if place == 0 else place > 0 and path[place - 1] == tag_of(peer)
        if not follows or len(path) > 2 * MAX_LEVELS + 2:
            context.ignore("an envelope that has left its path")
        elif place < len(path) - 1:
            if following := self._paths.peer_of(path[place + 1]):
                context.out.append(Send(following, message))
            else:
                context.ignore("an envelope for a participant that cannot be reached")
        elif self._is_known(message.author) and self._envelopes.is_signed(message):
            self._take(message)
        else:
            context.ignore("an envelope that its author has not signed")

    def _take(self, message: Relayed) -> None:
        self._paths.came(message)
        if message.repeats and message.serial[2] not in (owed := self._owed.setdefault(message.author, [])):
            owed.append(message.serial[2])
            self._owed_since = min(self._owed_since, self._context.now)
        if self._envelopes.is_new(message.author, message.serial):
            self._open(message, message.contents)

    def _is_known(self, author: str) -> bool:
        return author in self._context.peers.reachable or author in self._context.view.peers

    def _open(self, envelope: Relayed | Spread, contents: Iterable[bytes]) -> None:
        context = self._context
        author = envelope.author
        if author in context.peers.gone:
            context.ignore("an envelope from a participant that has gone")
            return
        is_stale = envelope.slot < context.decision.slot - STALE_SLOTS
        if is_stale:
            self.unwrapped.append((author, DecisionRequest(envelope.slot)))
        for content in contents:
            try:
                message = self._registry.decode(content)
            except WireError:
                context.ignore("an envelope with something that is no message")
                continue
            if isinstance(message, Arrived):
                self.arrived(author, message)
            elif isinstance(message, Spread):
                if isinstance(envelope, Relayed):
                    self.spread(author, message, by_tree=False)
            elif not is_stale:
                self.unwrapped.append((author, message))
                if author in self.tree.voters:
                    self._heard_at = context.now

    def arrived(self, peer: str, message: Arrived) -> None:
        """Envelopes of this participant have arrived."""
        self._paths.confirmed(peer, message.numbers)

    # Paths that fail

    def review(self) -> None:
        """Repeat what is not confirmed. If the voters are silent, ask the leader on another path."""
        context = self._context
        paths = self._paths
        context.out += paths.overdue()
        since = context.now - CONTACT_HEARTBEATS * context.setup.heartbeat_s
        for peer in [peer for peer, heard_at in self._contacts.items() if heard_at < since]:
            del self._contacts[peer]
        if context.now - self._heard_at > paths.overdue_s and not paths.is_waiting_for(context.leader.peer_id):
            self._heard_at = context.now
            self._probes = self._probes + 1
            self._probe(1 + (self._probes - 1) % (DIRECT - 1))

    def slot_begun(self) -> None:
        """Another leader has to know of a detour."""
        if self._paths.hides_detour_from(self._context.leader.peer_id):
            self._probe(0)

    def _probe(self, attempt: int) -> None:
        context = self._context
        leader = self._context.leader.peer_id
        is_below = is_large(context) and context.paxos.is_admitted and context.me.peer_id not in self.tree.voters
        if is_below and leader in context.peers.reachable:
            request = self._encoded(DecisionRequest(context.decision.slot))
            context.out += self._paths.send(leader, [request], repeats=True, attempt=attempt)

    def peer_lost(self, peer: str) -> None:
        """What it had to pass on takes another path at once."""
        self._context.out += self._paths.without(peer)
        self._owed.pop(peer, None)

    def peer_forgotten(self, peer: str) -> None:
        """Its envelopes are refused by their slot."""
        self._envelopes.forget(peer)
        self._paths.forget(peer)


def _batches[T](items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Divide items among envelopes."""
    batch: list[T] = []
    room = MAX_CONTENTS
    for item in items:
        if (size := size_of(item)) > room:
            yield batch
            batch = []
            room = MAX_CONTENTS
        batch.append(item)
        room -= size
    if batch:
        yield batch
