"""Offloaded work runs in several threads at once, and is answered in the event loop."""

import asyncio
import threading

from actors.participant import offloader
from actors.participant.offloader import Offloader
from actors.steps.shared.effects import Offload

DEADLINE_S = 30.0


def answers_to(*works):
    """Return each answer, with the thread that has got it."""

    async def run():
        told = []
        tasks = []
        made = Offloader(
            lambda work: tasks.append(asyncio.create_task(work)),
            lambda event: told.append((event, threading.current_thread())),
        )
        for number, work in enumerate(works):
            made.start(Offload(number, work))
        await asyncio.wait_for(asyncio.gather(*tasks), DEADLINE_S)
        return told

    return asyncio.run(run())


def test_each_core_works_on_another_chunk_and_none_in_the_event_loop(monkeypatch):
    monkeypatch.setattr(offloader, "usable_cores", lambda: 4)
    all_at_work = threading.Barrier(4, timeout=DEADLINE_S)

    def work():
        all_at_work.wait()
        return threading.current_thread()

    told = answers_to(*[work] * 4)
    assert len({event.result for event, _ in told} - {threading.current_thread(), None}) == 4
    assert {thread for _, thread in told} == {threading.current_thread()}


def test_answers_keep_the_order_of_the_effects(monkeypatch):
    monkeypatch.setattr(offloader, "usable_cores", lambda: 2)
    last_has_run = threading.Event()
    told = answers_to(lambda: last_has_run.wait(DEADLINE_S), lambda: "second", last_has_run.set)
    assert [(event.number, event.result) for event, _ in told] == [(0, True), (1, "second"), (2, None)]


def test_an_error_is_an_answer_and_holds_up_no_other():
    (failed, _), (next_one, _) = answers_to(lambda: 1 / 0, lambda: 5)
    assert isinstance(failed.error, ZeroDivisionError)
    assert (next_one.result, next_one.error) == (5, None)
