"""Messages before their time: kept in order, within each peer's share."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from actors.steps import dispatcher
from actors.steps.dispatcher import ReorderBuffer
from actors.steps.shared.shard_jobs import Purpose, TokensOf


def test_messages_are_returned_in_their_order_of_arrival() -> None:
    kept = ReorderBuffer()
    for number, peer in enumerate("abacab"):
        kept.keep(peer, number, TokensOf(0, number, Purpose.TRAIN))
    assert [(peer, message) for peer, message, _ in kept.take()] == list(zip("abacab", range(6), strict=True))
    assert kept.take() == []


@pytest.mark.parametrize("payload", [(), (np.zeros(1000, np.uint8),)], ids=["many", "large"])
def test_a_peer_that_sends_too_much_loses_its_own_oldest_messages(
    monkeypatch: pytest.MonkeyPatch, payload: tuple[Any, ...]
) -> None:
    monkeypatch.setattr(dispatcher, "MAX_MESSAGES", 50)
    monkeypatch.setattr(dispatcher, "MAX_BYTES", 50_000)
    kept = ReorderBuffer()
    kept.keep("honest", "first", payload)
    for number in range(500):
        kept.keep("flood", number, payload)
    kept.keep("honest", "last", payload)
    taken = kept.take()
    assert [message for peer, message, _ in taken if peer == "honest"] == ["first", "last"]
    assert [message for peer, message, _ in taken if peer == "flood"] == list(range(450, 500))


def test_a_message_above_the_limit_is_kept_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "MAX_BYTES", 100)
    kept = ReorderBuffer()
    for number in range(3):
        kept.keep("peer", number, (np.zeros(1000, np.uint8),))
    assert [message for _, message, _ in kept.take()] == [2]
