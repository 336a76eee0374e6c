"""A gateway on loopback in front of stages that write a given text, one byte a token."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

import openai
import tokenizers

from actors.inference.serving.requests import Finish, Hop, RefusedError, Request, ServingState, Update
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer, SubwordTokenizer
from orchestrator.inference.answering.run_keys import OwnKeys
from orchestrator.inference.gateway.guard import Guard
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.inference.gateway.server import Gateway, Offer
from orchestrator.inference.gateway.vocabulary import Vocabulary

CONTEXT = 2000
TEMPLATE = (
    "{{ strftime_now('%Y') }}{% for tool in tools or [] %}{{ tool.function | tojson }}{% endfor %}"
    "{% for m in messages %}{{ m.role }}:{{ m.content }}"
    "{% for call in m.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% if enable_thinking %}<think>{% endif %}{% endif %}"
)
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
    encode: Callable = str.encode

    async def generate(self, request):
        self.asked.append(request)
        self.caches += 1
        try:
            ids, route = self.encode(self.text)[: request.max_tokens], ()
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

    def client(self):
        http = openai.DefaultHttpxClient(trust_env=False, verify=False)  # loading certificates takes longer than a test
        return openai.OpenAI(base_url=self.url, api_key="none", max_retries=0, http_client=http)


def marked_vocabulary(template=TEMPLATE, **defaults):
    """Return bytes with the marks of a model that reasons and calls tools. Some marks are special tokens."""
    library = tokenizers.Tokenizer.from_str(ByteTokenizer().as_subwords().dump())
    library.add_special_tokens(["<|end|>", "<tool_call>", "</tool_call>"])
    library.add_tokens(["<think>", "</think>"])
    tokenizer = ChatTokenizer(SubwordTokenizer(library.to_str(), "", {"chat_template": template}))
    return Vocabulary(tokenizer, (0, 256), True, defaults)


@contextlib.contextmanager
def serving(folder, *, is_chat=True, max_requests=4, stages=None, vocabulary=None, choices=None):
    stages, keys = stages or Stages(), KeyFile(str(folder / "keys.json"))
    vocabulary = vocabulary or Vocabulary(ChatTokenizer(ByteTokenizer()), (0,), is_chat)
    guard, loop = Guard(OwnKeys(keys), needs_key=False), asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def start():
        gateway = Gateway(Offer(("our/model",), stages, lambda: vocabulary, max_requests, choices=choices or {}), guard)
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
