"""Where labs meet while none of them runs a participant: a waiting command answers at the club's relays."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from actors.club.notice_answer import notice_answer
from actors.messaging.receiver import Receiver
from actors.transport.connections.listener_thread import ListenerThread
from actors.transport.connections.profile import PROFILES
from actors.transport.security.identity import Identity
from actors.transport.tcp import TcpTransport
from actors.transport.wire.schema import MessageRegistry

log = logging.getLogger("tessera.hosting")


class MeetingPort(ListenerThread):
    """Answers calls as the member's participant would, while the block lasts. Entering it raises OSError.

    Args:
        folder: the member's.
        relays: `host:port` of each.
    """

    def __init__(self, folder: Path, relays: Sequence[str]) -> None:
        super().__init__("meeting")
        self._folder = folder
        self._relays = relays
        self._transport: TcpTransport | None = None

    async def _listen(self) -> None:
        folder = self._folder
        identity = Identity.load_or_create(folder / folder.name)
        receiver = Receiver(lambda event: log.info("%s", event.sentence))
        transport = self._transport = TcpTransport(
            identity, folder.parent.name, MessageRegistry(), receiver, PROFILES["wan"], gossip=receiver.gossip
        )
        transport.gossip.notice = partial(notice_answer, folder, None)
        await transport.listen("127.0.0.1", 0)  # all calls come through the relays
        for relay in self._relays:
            transport.listen_at_relay(relay, is_host=False)

    async def _stop_listening(self) -> None:
        if self._transport is not None:
            await self._transport.close()
