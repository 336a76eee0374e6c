"""Participants with neighbouring protocol versions understand each other, so a run can be upgraded while it trains."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

import pytest

from actors.transport.connections.handshake import understand_each_other
from actors.transport.connections.messages import PROTOCOL
from actors.transport.security.identity import Owner
from actors.transport.wire.errors import WireError
from actors.transport.wire.schema import MessageRegistry
from tests.actors.transport.helpers import close, connected, soon, start

OLD, NEW = MessageRegistry(), MessageRegistry()


@OLD.message(kind="news")
@dataclass(frozen=True)
class OldNews:
    text: str


@NEW.message(kind="news")
@dataclass(frozen=True)
class NewNews:
    text: str
    urgent: bool = False


def test_a_field_that_the_next_version_adds_is_ignored_or_has_its_default(tmp_path: Path) -> None:
    async def talk() -> list[object]:
        owner = Owner.create(tmp_path / "owner")
        old = await start(owner, tmp_path, "old", registry=OLD)
        new = await start(owner, tmp_path, "new", registry=NEW, protocol=PROTOCOL + 1)
        await connected(old, new)
        await old.transport.send(new.peer.peer_id, OldNews("a"), deadline=soon())
        await new.transport.send(old.peer.peer_id, NewNews("b", urgent=True), deadline=soon())
        await old.events.until(lambda: bool(old.events.messages), "news")
        await new.events.until(lambda: bool(new.events.messages), "news")
        await close(old, new)
        return [node.events.messages[0][1] for node in (new, old)]

    assert asyncio.run(talk()) == [NewNews("a"), OldNews("b")]


@pytest.mark.parametrize(("body", "other"), [({"urgent": True}, True), ({"text": 1}, True), ({"text": "a"}, False)])
def test_all_other_differences_are_refused(body: dict[str, object], other: bool) -> None:
    with pytest.raises(WireError):
        NEW.from_plain({"kind": "news", "body": body}, other_version=other)


def test_versions_are_at_most_one_apart() -> None:
    assert [other for other in range(12) if understand_each_other(10, other)] == [10, 11]
    assert [other for other in range(12) if understand_each_other(9, other)] == [9]
