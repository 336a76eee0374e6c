"""State that a member keeps on disk: its incarnation, and addresses of other members."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.membership.state.statements import LocalMember, MemberState, StatementSigner
from actors.messaging.gossip_driver import FILE, GossipDriver, read_saved
from orchestrator.testing.stub_crypto import StubCrypto, credential_of

PEERS = [f"{number:02x}" * 32 for number in range(3)]
SECRETS = {peer: peer.encode()[:32] for peer in PEERS}


class Bridge:
    """Links from one member to all others in the event loop."""

    def __init__(self, peer: str, drivers: dict[str, GossipDriver]) -> None:
        self._peer, self._drivers = peer, drivers

    def send(self, peer_id: str, addresses: tuple[str, ...], data: bytes) -> None:
        if peer_id in self._drivers:
            asyncio.get_running_loop().call_soon(self._drivers[peer_id].on_gossip, self._peer, data)

    def contact(self, address: str, data: bytes) -> None:
        self.send(PEERS[int(address.rpartition(":")[2])], (), data)


def mesh(
    number: int, folder: Path, drivers: dict[str, GossipDriver], changed: Callable[[str, str], None]
) -> GossipDriver:
    peer = PEERS[number]
    folder.mkdir(exist_ok=True)
    drivers[peer] = GossipDriver(
        LocalMember(peer, f"n{number}", 0, (f"tcp:home:{number}",), state=MemberState.ACTIVE),
        StatementSigner("run", StubCrypto(SECRETS, peer), credential_of(peer)),
        MEMBERSHIP_PROFILES["local"],
        Bridge(peer, drivers),
        folder,
        changed,
        lambda event: None,
    )
    return drivers[peer]


def test_a_member_killed_right_after_it_found_others_finds_them_again(tmp_path: Path) -> None:
    async def run() -> None:
        drivers: dict[str, GossipDriver] = {}
        found = asyncio.Event()
        first = mesh(0, tmp_path / "a", drivers, lambda peer, what: None)
        second = mesh(1, tmp_path / "b", drivers, lambda peer, what: found.set())
        second.join(("tcp:home:0",))
        await asyncio.wait_for(found.wait(), 120)
        assert read_saved(tmp_path / "b").addresses == ["tcp:home:0"]
        del drivers[PEERS[1]]  # killed: it sends and saves nothing
        again = mesh(1, tmp_path / "b", drivers, lambda peer, what: None)
        again.join(())
        async with asyncio.timeout(120):
            while PEERS[0] not in again.core.live:
                again.changed.clear()
                await again.changed.wait()
        assert again.generation > second.generation
        for one in (first, second, again):
            one.close()

    asyncio.run(run())


def test_a_damaged_file_is_ignored(tmp_path: Path) -> None:
    for text in ("", "{", '{"incarnation": "x", "addresses": []}', '{"incarnation": 3}', "[]", "\x00"):
        (tmp_path / FILE).write_text(text)
        saved = read_saved(tmp_path)
        assert (saved.incarnation, saved.addresses) == (0, [])
