"""The sockets between a gateway, its entry and a shard."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import pytest

from actors.inference.gateway_socket import GatewaySocket
from actors.inference.serving.events import Answered, Refused
from actors.inference.serving.requests import Finish, Hop, Reason, RefusedError, Request, Update
from orchestrator.inference.serving.client import MeshModel

REQUEST = Request((1, 2), 3, (9,), 0.5, 0.9, 4, 2**63 - 1, "ann")


class Entry:
    """Stands for a `ServingDriver`: gives each request one reply."""

    def __init__(self, reply):
        self.protocol, self._reply, self._keys = Mock(), reply, count()
        self.asked, self.cancelled, self.socket = [], asyncio.Queue(), GatewaySocket(self)
        self.cancel = self.cancelled.put_nowait

    def ask(self, event_of, receive):
        self.asked.append(event_of(key := next(self._keys)))
        receive(self._reply(key))
        return key


def giving(*ids, finish=None):
    return Entry(lambda key: Answered(key, Update(ids, (Hop("id", f"hop {ids[0]}"),), 5, finish), 5))


def with_model(entries, use, **changes):
    """Let `use` ask through these entries, the last one first."""

    async def run():
        accesses = [replace(await entry.socket.access("127.0.0.1"), **changes) for entry in entries]
        model = MeshModel(list)
        model._accesses = accesses.copy
        try:
            return await asyncio.wait_for(use(model), 60)
        finally:
            await model.close()
            for entry in entries:
                entry.socket.close()
            await asyncio.sleep(0.01)  # for both ends to close

    return asyncio.run(run())


def test_an_answer_goes_on_at_another_entry_with_its_tokens_and_its_commit():
    first, second = giving(7), giving(8, 6, finish=Finish.LENGTH)

    async def use(model):
        stream = model.generate(REQUEST)
        updates = [await anext(stream)]
        model._entry.close()
        await first.cancelled.get()
        return updates + [update async for update in stream]

    updates = with_model([second, first], use)
    assert [(one.ids, one.route[0].name, one.commit) for one in updates] == [((7,), "hop 7", 5), ((8, 6), "hop 8", 5)]
    assert [(one.request, one.answered, one.version) for one in second.asked] == [(REQUEST, (7,), 5)]


def test_a_client_that_hangs_up_cancels_its_answer():
    entry = giving(7)

    async def use(model):
        await anext(stream := model.generate(REQUEST))
        await stream.aclose()
        return await entry.cancelled.get()

    assert with_model([entry], use) == 0


@pytest.mark.parametrize(("changes", "reason"), [({}, Reason.TOO_MANY), ({"secret": bytes(32)}, Reason.UNAVAILABLE)])
def test_a_refusal_keeps_its_reason_and_a_wrong_secret_asks_nothing(changes, reason):
    entry = Entry(lambda key: Refused(key, Reason.TOO_MANY, "Full."))
    with pytest.raises(RefusedError) as refused:
        with_model([entry], lambda model: anext(model.generate(REQUEST)), **changes)
    assert (refused.value.reason, len(entry.asked)) == (reason, not changes)
