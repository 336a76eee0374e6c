"""A small mesh of membership cores, without a simulated network: the test delivers the messages."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from actors.membership.membership import Membership
from actors.membership.state.events import Changed, Received, Send, Tick
from actors.membership.state.messages import Message
from actors.membership.state.profile import MEMBERSHIP_PROFILES, MembershipProfile
from actors.membership.state.statements import LocalMember, MemberState, StatementSigner
from actors.run_events.base import RunEvent
from orchestrator.testing.stub_crypto import StubCrypto, credential_of

LAN = MEMBERSHIP_PROFILES["lan"]
RUN = "by-hand"


class SmallMesh:
    """Members that know each other, a clock, and all their effects."""

    def __init__(self, count: int, profile: MembershipProfile = LAN, seed: int = 1) -> None:
        self.now = 100.0
        self.secrets: dict[str, bytes] = {}
        self.signers: dict[str, StatementSigner] = {}
        self.members: list[LocalMember] = []
        self.cores: list[Membership] = []
        self.events: list[tuple[int, RunEvent]] = []
        """(member, what it reported to the user)"""
        self.changes: list[tuple[int, str, str]] = []
        self._outbox: list[tuple[int, int, Message]] = []
        self.silent: set[int] = set()
        """Members that neither receive nor send."""
        self.unread: dict[int, list[Received]] = {}
        """Members that are paused, with the messages that wait for them."""
        rng = random.Random(seed)
        for number in range(count):
            self._add(number, rng, profile)
        records = [core.record for core in self.cores]
        for core in self.cores:
            core.preload(records)
        self.numbers = {core.record.peer_id: number for number, core in enumerate(self.cores)}

    def _add(self, number: int, rng: random.Random, profile: MembershipProfile) -> None:
        peer = rng.randbytes(32).hex()
        self.secrets[peer] = rng.randbytes(16)
        signer = StatementSigner(RUN, StubCrypto(self.secrets, peer), credential_of(peer))
        self.signers[peer] = signer
        member = LocalMember(peer, f"n{number}", 0, (f"tcp:home-{number}:1",), state=MemberState.ACTIVE)
        self.members.append(member)
        self.cores.append(Membership(member, signer, profile, random.Random(rng.random()), self.now, 1))

    def peer(self, number: int) -> str:
        """Return a member's identity."""
        return self.cores[number].record.peer_id

    def signer(self, number: int) -> StatementSigner:
        """Return a member's signer."""
        return self.signers[self.peer(number)]

    def give(self, number: int, event: Any) -> list[Message]:
        """Give a member one event. Returns the messages that it sends, which are not delivered yet."""
        sent = []
        for effect in self.cores[number].handle(self.now, event):
            if isinstance(effect, RunEvent):
                self.events.append((number, effect))
            elif isinstance(effect, Changed):
                self.changes.append((number, effect.what, effect.peer))
            elif isinstance(effect, Send):
                sent.append(effect.message)
                self._outbox.append((number, self.numbers[effect.peer], effect.message))
        return sent

    def run(self, seconds: float, delivers: Callable[[Message], bool] = lambda message: True) -> None:
        """Let time pass in steps of 10 ms. Messages for which `delivers` is true arrive in the next step."""
        until = self.now + seconds
        while self.now < until:
            self.now += 0.01
            arrived, self._outbox = self._outbox, []
            for sender, receiver, message in arrived:
                if receiver in self.silent or sender in self.silent or not delivers(message):
                    continue
                event = Received(self.peer(sender), message)
                if receiver in self.unread:
                    self.unread[receiver].append(event)
                else:
                    self.give(receiver, event)
            for number, core in enumerate(self.cores):
                if number not in self.silent and number not in self.unread and core.next_deadline() <= self.now:
                    self.give(number, Tick())

    def changed(self, number: int, what: str) -> list[str]:
        """Names of the members for which one member reported this change."""
        return [
            self.cores[self.numbers[peer]].record.name
            for observer, kind, peer in self.changes
            if observer == number and kind == what
        ]
