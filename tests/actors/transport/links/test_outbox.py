"""The outbox: acknowledgements, and continuing after a break."""

from __future__ import annotations

import asyncio

import pytest

from actors.transport.links.outbox import Outbox
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import WireError
from tests.actors.transport.helpers import BackgroundBulk, Bulk
from tests.actors.transport.links.outboxes import NOW, filled, of, pull, scene, whole

# --- acknowledgements -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("acks", [[1, 2, 3], [3], [2, 1, 3], [2, 2, 0, 3], [3, 3, 2]], ids=str)
def test_acknowledgements_are_cumulative_and_old_ones_have_no_effect(acks: list[int]) -> None:
    async def run() -> None:
        frames = [Bulk(1), Bulk(2), Bulk(3)]
        outbox = await filled(*frames)
        pull(outbox)
        for at, received in enumerate(acks):
            outbox.ack(received)
            kept = frames[max(acks[: at + 1]) :]
            assert outbox.queued_bytes == sum(of(each).nbytes for each in kept)
        await outbox.put(of(Bulk(4)), NOW)
        assert pull(outbox) == whole(of(Bulk(4))), "acknowledged messages are not sent again"
        outbox.ack(4)
        assert outbox.queued_bytes == 0

    asyncio.run(run())


@scene
async def test_only_started_messages_can_be_acknowledged() -> None:
    """The last bytes may be on their way when an acknowledgement arrives, so a started message counts as sent."""
    outbox = await filled(Bulk(1), Bulk(2))
    with pytest.raises(WireError, match="1 messages acknowledged, 0 sent"):
        outbox.ack(1)
    outbox.next_piece(10)
    with pytest.raises(WireError, match="2 messages acknowledged, 1 sent"):
        outbox.ack(2)
    outbox.ack(1)
    with pytest.raises(WireError, match="3 messages acknowledged, 1 sent"):
        outbox.ack(3)
    pull(outbox)
    outbox.ack(2)


@scene
async def test_after_a_break_sending_continues_after_the_received_messages() -> None:
    outbox = await filled(Bulk(1), Bulk(2), Bulk(3))
    pull(outbox)
    outbox.ack(1)
    outbox.resume(2)
    assert outbox.queued_bytes == of(Bulk(3)).nbytes
    assert pull(outbox) == whole(of(Bulk(3)))
    outbox.resume(2)
    assert pull(outbox) == whole(of(Bulk(3))), "it is repeated until it is acknowledged"
    outbox.resume(3)
    assert pull(outbox) == b""
    with pytest.raises(WireError, match="2 messages received, but 3 were acknowledged before"):
        outbox.resume(2)
    with pytest.raises(WireError, match="4 messages acknowledged, 3 sent"):
        outbox.resume(4)


@scene
async def test_an_interrupted_frame_is_sent_again_from_its_first_byte() -> None:
    outbox = await filled(Bulk(1), Bulk(2))
    outbox.next_piece(500)
    outbox.resume(0)
    assert pull(outbox) == whole(of(Bulk(1)), of(Bulk(2)))


@scene
async def test_acknowledgements_free_both_budgets() -> None:
    outbox = Outbox(of(Bulk(1)).nbytes, of(BackgroundBulk(1)).nbytes)
    await outbox.put(of(Bulk(1)), NOW)
    await outbox.put(of(BackgroundBulk(1)), NOW)
    waiting = [asyncio.create_task(outbox.put(of(each), Deadline.never())) for each in (Bulk(2), BackgroundBulk(2))]
    await asyncio.sleep(0)
    pull(outbox)
    outbox.ack(1)
    await waiting[0]
    assert pull(outbox) == whole(of(Bulk(2)), of(BackgroundBulk(1)))
    outbox.ack(3)
    await waiting[1]
    assert pull(outbox) == whole(of(BackgroundBulk(2)))
    assert outbox.budget(of(Bulk(1)).kind) is not outbox.budget(of(BackgroundBulk(1)).kind)


@scene
async def test_the_hello_of_an_abandoned_connection_does_not_spoil_the_next_one() -> None:
    outbox = await filled(Bulk(1), Bulk(2), Bulk(3))
    pull(outbox)
    outbox.resume(0)
    outbox.resume(2)
    assert pull(outbox) == whole(of(Bulk(3)))
