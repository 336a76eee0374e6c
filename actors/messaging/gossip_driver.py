"""Runs the gossip membership protocol in real time, inside a participant's event loop.

`Membership`, the *core*, is a state machine without I/O. `GossipDriver` turns calls from the participant and from the
links into its events, carries out its effects, and keeps its timer. It also saves to `mesh.json` what the next process
needs after a restart: other members' addresses, revoked invitations, and the *incarnation*, which is the version number
of this member's signed record.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from actors.interface.clock import SYSTEM_CLOCK, Clock
from actors.membership.membership import Membership
from actors.membership.state import events
from actors.membership.state.messages import decode, encode
from actors.membership.state.profile import MembershipProfile
from actors.membership.state.statements import LocalMember, RefusedError, StatementSigner
from actors.membership.view import GossipView
from actors.run_events.base import RunEvent
from checkpoint.storage.atomic_file import atomic_write

log = logging.getLogger("tessera.mesh")

# Seconds between two saves of `mesh.json`: usually, and if the view has changed meanwhile. With more, a process
# that crashes knows fewer current addresses at its restart; with less, the disk is written more often.
SAVE_INTERVAL_S = 5.0
SAVE_INTERVAL_CHANGED_S = 1.0

MAX_SAVED_ADDRESSES = 64

# The measured throughput is published at most this often, and only if it changed by this share. With more, others plan
# with older values; with less, there is more gossip.
THROUGHPUT_INTERVAL_S = 30.0
MIN_THROUGHPUT_CHANGE = 0.2

FILE = "mesh.json"


class GossipTransport(Protocol):
    """Carries messages between membership cores: best effort, without waiting."""

    def send(self, peer_id: str, addresses: tuple[str, ...], data: bytes) -> None:
        """Send to a peer, over an open link or through one of the addresses."""

    def contact(self, address: str, data: bytes) -> None:
        """Send to the member of this run that answers at an address."""


@runtime_checkable
class KnowsLinks(Protocol):
    """A `GossipTransport` that knows to which members it has a direct connection open."""

    def linked(self) -> Sequence[str]:
        """Return the members to which a message costs no new connection and no relay."""


class GossipDriver:
    """Drives a `Membership`. Everything runs in one event loop.

    Args:
        member: the content of this member's record, with the addresses at which others reach it.
        signer: signs and verifies statements.
        profile: timing.
        links: carries messages; calls `on_gossip`, `on_gossip_broken`, `on_gossip_unreachable`.
        folder: keeps incarnation and addresses for the next process; None to keep nothing.
        on_change: called with (peer id, change) when the view changed.
        report: called with events for the user.
        clock: of the process.
        rng: chooses members to probe and to gossip with; None: seeded by the system.
        broken: called with the event and the error if handling an event fails.
    """

    def __init__(
        self,
        member: LocalMember,
        signer: StatementSigner,
        profile: MembershipProfile,
        links: GossipTransport,
        folder: Path | None,
        on_change: Callable[[str, events.MemberChange], None],
        report: Callable[[RunEvent], None],
        clock: Clock = SYSTEM_CLOCK,
        rng: random.Random | None = None,
        broken: Callable[[events.Event, Exception], None] = lambda event, error: None,
    ) -> None:
        self._linked: Callable[[], Sequence[str]] = links.linked if isinstance(links, KnowsLinks) else tuple
        self._on_broken = broken
        self._folder = folder
        self._links = links
        self._signer = signer
        self._on_change = on_change
        self._report = report
        self._loop = asyncio.get_running_loop()
        saved = read_saved(folder)
        self.generation = max(saved.incarnation + 1, int(clock.wall()))
        """Number of this process: higher than that of any earlier one with the same identity."""
        self.core = Membership(member, signer, profile, rng or random.Random(), self._loop.time(), self.generation)
        self.view = GossipView(self.core)
        self._profile = profile
        self._known_addresses = saved.addresses
        self._saved_at = -SAVE_INTERVAL_S
        self._changed_since_save = False
        self._throughput_at = -THROUGHPUT_INTERVAL_S
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._closed = False
        self.changed = asyncio.Event()
        """An event that is set whenever the view changed; the task that waits for it clears it."""
        self._save()
        self._handle(events.Revoke(saved.revoked))

    # Called by the participant

    def join(self, addresses: tuple[str, ...]) -> None:
        """Find the mesh through these addresses (`tcp:host:port`), and through those that an earlier process saved."""
        saved = (address for address in self._known_addresses if address not in addresses)
        self._handle(events.Join((*addresses, *saved)))

    def revoke(self, statements: Iterable[bytes]) -> None:
        """Take revocations that the run's owner has signed, and spread them."""
        self._handle(events.Revoke(tuple(statements)))

    def expel(self, names: Iterable[str]) -> None:
        """Keep out the members that a club has removed."""
        self._handle(events.Revoke((), tuple(names)))
        self._save()

    def hint(self, peer: str, reason: str) -> None:
        """Probe a peer at once, because another part of the participant suspects it."""
        self._handle(events.Hint(peer, reason))

    def nodes_silent(self, names: Collection[str]) -> None:
        """Pass on the report of the run's driver that the nodes of these members do not answer at all."""
        for peer in [peer for peer in self.core.live if self.name_of(peer) in names]:
            self._handle(events.NodeSilent(peer))

    def update(self, **changes: Any) -> None:
        """Change this member's record: stage, addresses, capacity, throughput or state."""
        self._handle(events.Update(changes))

    def show_credential(self, credential: bytes) -> None:
        """Publish a record with renewed certificates."""
        self._signer.credential = credential
        self.update()

    def report_throughput(self, tokens_per_s: float) -> None:
        """Publish the measured throughput, if it changed enough and is in the valid range; rate-limited."""
        now = self._loop.time()
        published = self.core.record.throughput
        changed = abs(tokens_per_s - published) > MIN_THROUGHPUT_CHANGE * published
        if changed and 0 <= tokens_per_s < 1e18 and now - self._throughput_at >= THROUGHPUT_INTERVAL_S:
            self._throughput_at = now
            self.update(throughput=tokens_per_s)

    def name_of(self, peer: str) -> str:
        """Return a member's name, or the start of its identity."""
        record = self.core.records.get(peer)
        return record.name if record is not None else peer[:8]

    async def leave(self) -> None:
        """Announce that this member leaves; returns after `leave_s`, when the others have received it."""
        if self._closed or self.core.left:
            return
        self._handle(events.Leave())
        await asyncio.sleep(self._profile.leave_s if self.core.live else 0)
        self.close()

    def close(self) -> None:
        """Stop without telling the other members."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._save()

    # Called by the links

    def on_gossip(self, peer_id: str, data: bytes) -> None:
        """Decode and handle a message from an authenticated peer. An invalid one is counted and dropped."""
        try:
            message = decode(data)
        except RefusedError as error:
            count = self.core.refused[error.reason] = self.core.refused[error.reason] + 1
            if count & (count - 1) == 0:  # a power of two, so that a flood does not fill the log
                log.warning("refused a gossip message from %s: %s (%d so far)", peer_id[:8], error, count)
            return
        self._handle(events.Received(peer_id, message))

    def on_gossip_broken(self, peer_id: str) -> None:
        """Tell the core that a link broke unexpectedly, so that it probes the peer."""
        self._handle(events.LinkBroken(peer_id))

    def on_gossip_unreachable(self, peer_id: str, address: str, refused: bool) -> None:
        """Tell the core that no link formed, and whether the peer's machine refused the connection."""
        self._handle(events.Unreachable(peer_id, refused))

    # Effects and timer

    def _handle(self, event: events.Event) -> None:
        if self._closed:
            return
        try:
            self._carry_out(self.core.handle(self._loop.time(), event))
        except Exception as error:  # the view may be half changed
            self._on_broken(event, error)
            raise

    def _carry_out(self, effects: list[events.Effect]) -> None:
        self._set_timer()  # first, so that it runs on if a callback fails
        for effect in effects:
            match effect:
                case events.Send(peer, addresses, message):
                    self._links.send(peer, addresses, encode(message))
                case events.Contact(address, message):
                    self._links.contact(address, encode(message))
                case events.Changed(peer, what):
                    self._changed_since_save = True
                    self.changed.set()
                    self._on_change(peer, what)
                case RunEvent():
                    self._report(effect)
        self._save_when_due()

    def _set_timer(self) -> None:
        """Keep one timer, and move it only if it would fire too late."""
        due = self.core.next_deadline()
        if self._timer is None or due < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = due
            self._timer = self._loop.call_at(due, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._loop.time() < self.core.next_deadline():
            self._set_timer()
            return
        self._handle(events.Tick(self._linked()))

    # State on disk

    def _save_when_due(self) -> None:
        """Save if the interval has passed, or at once when the first members are found.

        A process that is killed right after it has found them has to find them again.
        """
        age = self._loop.time() - self._saved_at
        changed = self._changed_since_save and (age > SAVE_INTERVAL_CHANGED_S or not self._known_addresses)
        if changed or age > SAVE_INTERVAL_S:
            self._save()

    def _save(self) -> None:
        """Save the incarnation, and addresses of other members, so that a restart needs no bootstrap peer."""
        self._saved_at = self._loop.time()
        self._changed_since_save = False
        if self._folder is None:
            return
        live = [self.core.records[peer] for peer in self.core.live[:MAX_SAVED_ADDRESSES]]
        addresses = [record.addresses[0] for record in live if record.addresses] or self._known_addresses
        self._known_addresses = list(addresses)
        data = {
            "incarnation": self.core.record.incarnation,
            "addresses": self._known_addresses,
            "revoked": [wire.hex() for wire in self.core.revoked.values()],
        }
        path = self._folder / FILE
        text = json.dumps(data)
        try:
            if path.exists() and path.read_text() == text:
                return
            with atomic_write(path) as file:  # a power cut must not undo a revocation
                file.write(text.encode())
        except OSError as error:
            log.warning("cannot save the addresses of the mesh in %s: %s", path, error)


@dataclass(frozen=True)
class SavedMesh:
    """What an earlier process of this identity saved."""

    incarnation: int
    addresses: list[str]
    revoked: tuple[bytes, ...] = ()
    """Signed revocations of invitations."""


def save_revocations(folder: Path, statements: Iterable[bytes]) -> None:
    """Add revocations to the state of a participant that does not run now. It spreads them later. Raises OSError."""
    saved = read_saved(folder)
    if added := [wire for wire in statements if wire not in saved.revoked]:
        with atomic_write(folder / FILE) as file:
            revoked = [wire.hex() for wire in (*saved.revoked, *added)]
            file.write(json.dumps(vars(saved) | {"revoked": revoked}).encode())


def read_saved(folder: Path | None) -> SavedMesh:
    """Read the saved state. A damaged file is logged and ignored, because other members remember the incarnation."""
    nothing = SavedMesh(0, [])
    if folder is None or not (folder / FILE).exists():
        return nothing
    try:
        data = json.loads((folder / FILE).read_text())
        incarnation = int(data["incarnation"])
        addresses = [str(address) for address in data["addresses"]][:MAX_SAVED_ADDRESSES]
        revoked = tuple(bytes.fromhex(wire) for wire in data["revoked"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        log.warning("%s is damaged (%s) and is ignored", folder / FILE, error)
        return nothing
    return SavedMesh(incarnation, addresses, revoked)
