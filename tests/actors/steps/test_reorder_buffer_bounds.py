"""Limits of the reorder buffer: 4,096 messages and 256 MiB of tensors for each peer."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from actors.steps.dispatcher import ReorderBuffer
from actors.steps.shared.shard_jobs import Payload, Purpose, TokensOf

MIB = 1 << 20


def tensor(mib: int, extra: int = 0) -> Any:
    """A tensor that reports this size and takes no memory."""
    return np.broadcast_to(np.uint8(0), (mib * MIB + extra,))


def kept(*payloads: Payload) -> list[Any]:
    """Numbers of the messages of one peer that are still there, out of messages with these tensors."""
    early = ReorderBuffer()
    for number, payload in enumerate(payloads):
        early.keep("peer", number, payload)
    return [message for _, message, _ in early.take()]


def test_of_one_peer_4096_messages_are_kept() -> None:
    assert kept(*[()] * 4096) == list(range(4096))
    assert kept(*[()] * 4097) == list(range(1, 4097))


def test_of_one_peer_512_mib_of_tensors_are_kept() -> None:
    assert kept((tensor(256),), (tensor(256),)) == [0, 1]
    assert kept((tensor(256),), (tensor(256, 1),)) == [1]
    assert kept((tensor(128), tensor(128)), (tensor(256),), (tensor(1),)) == [1, 2], "all tensors of a message count"


def test_dropped_messages_do_not_count() -> None:
    """The third one drops the first: 400 MiB are left then, and 112 more have room."""
    assert kept((tensor(200),), (tensor(200),), (tensor(200),), (tensor(112),)) == [1, 2, 3]
    assert kept((tensor(200),), (tensor(200),), (tensor(200),), (tensor(112, 1),)) == [2, 3]


def test_a_message_above_the_limit_drops_all_earlier_ones() -> None:
    assert kept((tensor(1),), (tensor(2),), (tensor(600),)) == [2]
    assert kept((tensor(600),), (tensor(1),)) == [1]


def test_references_to_tokens_have_no_size() -> None:
    assert kept(TokensOf(0, 0, Purpose.TRAIN), (tensor(256),)) == [0, 1]
    assert kept(("tokens",), (tensor(256),)) == [0, 1], "what has no size counts for nothing"


@pytest.mark.parametrize("payload", [(), (tensor(200),)], ids=["many", "large"])
def test_a_peer_at_its_limit_takes_no_room_from_others(payload: Payload) -> None:
    early = ReorderBuffer()
    early.keep("one", "first", (tensor(200),))
    for number in range(5000):
        early.keep("flood", number, payload)
    early.keep("one", "last", (tensor(112),))
    assert [message for peer, message, _ in early.take() if peer == "one"] == ["first", "last"]


def test_returned_messages_leave_room() -> None:
    early = ReorderBuffer()
    for _ in range(2):
        early.keep("peer", "a", (tensor(200),))
        early.keep("peer", "b", (tensor(112),))
        assert [message for _, message, _ in early.take()] == ["a", "b"]
    assert early.take() == []


def test_a_message_that_is_kept_again_comes_after_newer_ones() -> None:
    early = ReorderBuffer()
    early.keep("b", 1)
    early.keep("a", 2)
    first = early.take()
    assert [(peer, message) for peer, message, _ in first] == [("b", 1), ("a", 2)]
    early.keep("a", 3)
    early.keep(*first[0])
    assert [(peer, message) for peer, message, _ in early.take()] == [("a", 3), ("b", 1)]


def test_tensors_come_back_with_their_message() -> None:
    early, values = ReorderBuffer(), tensor(1)
    early.keep("peer", "message", (values,))
    ((peer, message, payload),) = early.take()
    assert (peer, message) == ("peer", "message")
    assert isinstance(payload, tuple) and payload[0] is values
