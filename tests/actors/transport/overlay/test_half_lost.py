"""Real transports and real gossip of 140 members, a tenth of them with an address, in virtual time."""

import asyncio
import contextlib
import random
import resource

import pytest

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.membership.state.statements import LocalMember, MemberState, StatementSigner
from actors.messaging.gossip_driver import GossipDriver
from actors.transport.connections.profile import PROFILES
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Owner
from actors.transport.tcp import TcpTransport
from actors.transport.wire.errors import LinkError
from actors.transport.wire.values import Peer
from tests.actors.transport.helpers import REGISTRY, RUN, Note, Recorder, figure, invite, soon
from tests.actors.transport.virtual import JumpingSelector, now, passes, virtually

MEMBERS, PUBLIC, PARTNERS, STEP_S = 140, 14, 24, 13.0


class Member(Recorder):
    def __init__(self, owner, folder, name):
        super().__init__()
        self.name, self.identity = name, invite(owner, folder, name, RUN)
        self.transport = TcpTransport(self.identity, RUN, REGISTRY, self, PROFILES["wan"], gossip=self)
        self.peer, self.partners, self.changes = self.identity.peer_id, set(), []

    async def listen(self, public):
        address = await self.transport.listen("127.0.0.1", 0)
        self.transport.relayed.hidden = not public
        crypto = RunCrypto(self.identity, RUN)
        own = LocalMember(self.peer, self.name, 0, (f"tcp:{address}",) if public else (), state=MemberState.ACTIVE)
        signer, profile = StatementSigner(RUN, crypto, crypto.credential), MEMBERSHIP_PROFILES["wan"]
        self.gossip = GossipDriver(own, signer, profile, self.transport.gossip, None, self.on_change, lambda _: None)
        self.on_gossip, self.on_gossip_broken = self.gossip.on_gossip, self.gossip.on_gossip_broken
        self.on_gossip_unreachable = self.gossip.on_gossip_unreachable

    def on_change(self, peer="", what=""):
        self.changes.append((peer, what))
        if what != "suspect":
            members = [one for one in self.gossip.view.members if one.peer_id not in self.gossip.core.departed]
            self.transport.set_members({one.peer_id: Peer(one.peer_id, one.name, one.address) for one in members})

    def on_peer_down(self, peer_id, reason):
        self.gossip.hint(peer_id, reason)

    def connected(self):
        gossip = {peer for peer, (first, *_) in self.transport.gossip._links.items() if not first.closed_orderly}
        return gossip | {peer for peer, link in self.transport._links.items() if link.up}

    async def work(self):
        await passes(random.uniform(0.0, 2.0))
        while True:
            for peer in self.partners:
                with contextlib.suppress(LinkError):
                    await self.transport.send(peer, Note("work"), deadline=soon())
            await passes(STEP_S)


@pytest.mark.slow
@pytest.mark.connected
@pytest.mark.lengthy
def test_relays_keep_their_bound_and_the_living_stay_in_the_view(tmp_path, monkeypatch):
    monkeypatch.setattr(JumpingSelector, "_is_moving", lambda self: False)  # it would ask ten thousand sockets
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    owner, rng = Owner.create(tmp_path / "owner"), random.Random(1)

    async def most_links(members, seconds):
        counts = []
        for _ in range(seconds):
            await passes(1.0)
            counts.append(max(len(member.connected()) for member in members))
        figure(f"most peers with a connection, each second: {counts}")
        return max(counts)

    async def run():
        members = [Member(owner, tmp_path, f"n{number}") for number in range(MEMBERS)]
        for number, member in enumerate(members):
            await member.listen(public=number < PUBLIC)
        for member in members:
            member.gossip.core.preload(one.gossip.core.record for one in members)
            member.on_change()
        pairs = [(members[0], other) for other in rng.sample(members[1:], 19)]  # a voter has that many more
        for order in (rng.sample(members, MEMBERS) for _ in range(PARTNERS)):
            pairs += zip(order[::2], order[1::2], strict=True)
        for one, other in pairs:
            one.partners.add(other.peer)
            other.partners.add(one.peer)
        await passes(2.0)
        tasks = [asyncio.create_task(member.work()) for member in members]
        await most_links(members, 10)
        for member in members:
            member.changes.clear()  # the first probes came before any link
        assert await most_links(members, 20) <= 64
        assert all({peer for peer, *_ in member.messages} == member.partners for member in members)
        assert not [what for member in members for _, what in member.changes if what == "suspect"]

        living, began = members[::2], now()
        for member, task in zip(members[1::2], tasks[1::2], strict=True):
            task.cancel()
            member.gossip.close()
            member.transport._table.stop_timer()
            member.transport.block({one.peer for one in members})
        peers = {member.peer for member in living}
        while any({member.peer, *member.gossip.core.live} != peers for member in living):
            await most_links(living, 10)
            assert now() - began < 120
        falsely_dead = {peer for member in living for peer, what in member.changes if what == "dead"} & peers
        figure(f"views agree after {now() - began:.0f} s; {len(falsely_dead)} living members were declared dead")
        assert await most_links(living, 5) <= 64 and len(falsely_dead) <= 3
        for member, task in zip(members, tasks, strict=True):
            task.cancel()
            member.gossip.close()
        await asyncio.gather(*(member.transport.close() for member in members))

    virtually(run)
