"""A gateway on loopback in front of stages that write a given text, one byte a token."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
from dataclasses import dataclass, field

from actors.serving.requests import Finish, Hop, RefusedError, Request, ServingState, Update
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from orchestrator.gateway.guard import Guard
from orchestrator.gateway.keys import KeyFile
from orchestrator.gateway.server import Gateway, Offer
from orchestrator.gateway.vocabulary import Vocabulary
from orchestrator.run.answering.run_keys import OwnKeys

CONTEXT = 2000
ROUTE = ("amber-bear", "calm-crane")


@dataclass
class Stages:
    """Implements `ServedModel`."""

    text: str = "Grüße, 世界! END of it"
    routes: dict[int, tuple[str, ...]] = field(default_factory=lambda: {0: ROUTE})
    """Token -> the route from there on."""
    refusal: tuple[int, RefusedError] | None = None
    """Before which token it is raised."""
    pause_at: int | None = None
    """Token before which it waits for `go_on`."""
    go_on: bool = False
    asked: list[Request] = field(default_factory=list)
    caches: int = 0

    async def generate(self, request):
        self.asked.append(request)
        self.caches += 1
        try:
            ids, route = self.text.encode()[: request.max_tokens], ()
            for place, token in enumerate(ids):
                while place == self.pause_at and not self.go_on:  # noqa: ASYNC110
                    await asyncio.sleep(0.005)
                if self.refusal is not None and self.refusal[0] == place:
                    raise self.refusal[1]
                route = tuple(Hop("", name) for name in self.routes.get(place, ())) or route
                yield Update((token,), route, 7)
            yield Update((), route, 7, Finish.LENGTH if len(ids) == request.max_tokens else Finish.STOP)
        finally:
            self.caches -= 1

    async def state(self):
        return ServingState("", 7, CONTEXT, self.caches)

    async def close(self):
        pass


@dataclass
class Served:
    stages: Stages
    keys: KeyFile
    guard: Guard
    gateway: Gateway
    port: int

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}/v1"


@contextlib.contextmanager
def serving(folder, *, is_chat=True, max_requests=4):
    stages, keys = Stages(), KeyFile(str(folder / "keys.json"))
    vocabulary = Vocabulary(ChatTokenizer(ByteTokenizer()), (0,), is_chat)
    guard, loop = Guard(OwnKeys(keys), needs_key=False), asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def start():
        gateway = Gateway(Offer(("our/model",), stages, lambda: vocabulary, max_requests), guard)
        await gateway.start(listener)
        return gateway

    listener = socket.create_server(("127.0.0.1", 0))
    gateway = asyncio.run_coroutine_threadsafe(start(), loop).result()
    try:
        yield Served(stages, keys, guard, gateway, listener.getsockname()[1])
    finally:
        asyncio.run_coroutine_threadsafe(gateway.close(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)
