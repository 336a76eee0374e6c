"""A release speaks one protocol. `tests/system/test_last_release.py` shows the same with the last release's code."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from actors.transport.wire.errors import WireError
from actors.transport.wire.schema import MessageRegistry

MESSAGES = MessageRegistry()


@MESSAGES.message(kind="news")
@dataclass(frozen=True)
class News:
    text: str
    urgent: bool = False


@pytest.mark.parametrize(
    "body", [{"urgent": True}, {"text": 1, "urgent": True}, {"text": "a"}, {"text": "a", "urgent": True, "more": 1}]
)
def test_a_message_with_other_fields_is_refused(body: dict[str, object]) -> None:
    with pytest.raises(WireError):
        MESSAGES.from_plain({"kind": "news", "body": body})
