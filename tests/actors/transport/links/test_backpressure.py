"""The byte budget: admission, order, and waiting senders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from actors.transport.links.outbox import ByteBudget, OutboxDropped, OutboxFull
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.frame import Frame
from tests.actors.transport.helpers import REGISTRY, TIMEOUT_S, Bulk

KIND = REGISTRY.kind_of(Bulk(0))
NOW = Deadline(0.0)
"""An expired deadline, so that waiting fails at once."""


def of(nbytes: int) -> Frame:
    return Frame(KIND, (), nbytes)


class Queue:
    """A budget, and the frames that it admitted."""

    def __init__(self, limit: int) -> None:
        self.admitted: list[int] = []
        self.budget = ByteBudget(limit, lambda frame: self.admitted.append(frame.nbytes))

    async def enter(self, nbytes: int) -> None:
        """Ask for admission without waiting."""
        await self.budget.acquire(of(nbytes), NOW)

    async def wait(self, nbytes: int) -> asyncio.Task[None]:
        """Start a sender that waits for admission."""
        task = asyncio.create_task(self.budget.acquire(of(nbytes), Deadline.after(TIMEOUT_S)))
        await turn()
        assert self.budget.has_waiters
        return task

    def leave(self, nbytes: int) -> None:
        self.budget.release(of(nbytes))
        self.budget.admit_waiting()


async def turn() -> None:
    """Let every task run."""
    for _ in range(5):
        await asyncio.sleep(0)


def scene(play: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    """Run a coroutine test."""

    def run() -> None:
        asyncio.run(play())

    run.__name__, run.__doc__ = play.__name__, play.__doc__
    return run


@pytest.mark.parametrize(
    ("taken", "nbytes", "fits"),
    [
        (0, 999, True),
        (0, 1000, True),
        (0, 5000, True),  # larger than the bound, but the budget is unused
        (400, 599, True),
        (400, 600, True),  # exactly full
        (400, 601, False),
        (1000, 1, False),
        (999, 1, True),
        (1, 5000, False),
    ],
)
def test_a_frame_is_admitted_up_to_the_limit_or_if_the_budget_is_unused(taken: int, nbytes: int, fits: bool) -> None:
    async def run() -> None:
        queue = Queue(1000)
        if taken:
            await queue.enter(taken)
        if fits:
            await queue.enter(nbytes)
        else:
            with pytest.raises(OutboxFull):
                await queue.enter(nbytes)
        assert queue.admitted == [each for each in (taken, nbytes if fits else 0) if each]
        assert queue.budget.used == sum(queue.admitted)
        assert not queue.budget.has_waiters, "a sender that timed out does not wait"

    asyncio.run(run())


@scene
async def test_released_bytes_go_to_the_longest_waiting_sender() -> None:
    queue = Queue(1000)
    await queue.enter(600)
    await queue.enter(400)
    big, small = await queue.wait(500), await queue.wait(100)
    queue.budget.release(of(400))
    assert queue.budget.used == 600
    await turn()
    assert not small.done(), "release alone admits no sender"
    queue.budget.admit_waiting()
    await turn()
    assert not big.done()
    assert not small.done(), "it would fit, but the large one came first"
    queue.leave(600)
    await asyncio.gather(big, small)
    assert queue.admitted == [600, 400, 500, 100]
    assert queue.budget.used == 600
    assert not queue.budget.has_waiters


@scene
async def test_a_small_frame_does_not_overtake_waiting_ones() -> None:
    queue = Queue(1000)
    await queue.enter(900)
    waiting = await queue.wait(500)
    with pytest.raises(OutboxFull):
        await queue.enter(100)
    queue.leave(900)
    await waiting
    assert queue.admitted == [900, 500]


@scene
async def test_all_waiting_frames_that_fit_are_admitted_at_once() -> None:
    queue = Queue(1000)
    await queue.enter(1000)
    tasks = [await queue.wait(400) for _ in range(3)]
    queue.leave(1000)
    await turn()
    assert [task.done() for task in tasks] == [True, True, False]
    assert queue.budget.used == 800
    queue.leave(400)
    await asyncio.gather(*tasks)


@scene
async def test_a_sender_that_times_out_lets_the_next_one_in() -> None:
    queue = Queue(1000)
    await queue.enter(500)
    big, small = await queue.wait(900), await queue.wait(100)
    big.cancel()
    await asyncio.gather(big, return_exceptions=True)
    await small
    assert queue.admitted == [500, 100]
    assert queue.budget.used == 600


@scene
async def test_a_cancelled_sender_is_skipped() -> None:
    queue = Queue(1000)
    await queue.enter(1000)
    cancelled, stays = await queue.wait(300), await queue.wait(200)
    cancelled.cancel()
    queue.leave(1000)
    await stays
    await asyncio.gather(cancelled, return_exceptions=True)
    assert cancelled.cancelled()
    assert queue.admitted == [1000, 200]
    assert queue.budget.used == 200


@scene
async def test_drop_releases_all_bytes_and_fails_all_waiting_senders() -> None:
    queue = Queue(1000)
    await queue.enter(1000)
    tasks = [await queue.wait(100) for _ in range(2)]
    tasks[0].cancel()
    queue.budget.drop()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert [type(each) for each in results] == [asyncio.CancelledError, OutboxDropped]
    assert queue.budget.used == 0
    assert not queue.budget.has_waiters
    assert queue.admitted == [1000]
    await queue.enter(1000)


def test_releasing_a_frame_that_was_not_admitted_is_an_assertion_error() -> None:
    queue = Queue(1000)
    with pytest.raises(AssertionError, match="had not been admitted"):
        queue.budget.release(of(1))
