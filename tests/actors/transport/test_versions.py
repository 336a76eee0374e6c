"""Participants with neighbouring protocol versions understand each other, so a run can be upgraded while it trains."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from actors.transport.wire.errors import WireError
from actors.transport.wire.schema import MessageRegistry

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


@pytest.mark.parametrize(("body", "other"), [({"urgent": True}, True), ({"text": 1}, True), ({"text": "a"}, False)])
def test_all_other_differences_are_refused(body: dict[str, object], other: bool) -> None:
    with pytest.raises(WireError):
        NEW.from_plain({"kind": "news", "body": body}, other_version=other)
