"""Asks this machine's gateway for an answer, and passes it on as it grows."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass
from typing import Any, Literal

import aiohttp
from pydantic import BaseModel, Field

from orchestrator.member_page.rendering import rendered

SHOW_S = 0.1
"""The least time between two renderings of a growing answer. A long one is rendered more rarely."""
PLAIN_TOKENS = 256


class Turn(BaseModel):
    """One message of a chat."""

    role: Literal["user", "assistant"]
    content: str


class Question(BaseModel):
    """What the page asks."""

    turns: list[Turn] = Field(min_length=1)
    model: str = ""
    temperature: float = 0.7
    top_p: float = 0.9
    max_tokens: int | None = None


@dataclass(frozen=True)
class GatewayAccess:
    """How this process reaches the API."""

    session: aiohttp.ClientSession
    url: str
    key: str

    @property
    def headers(self) -> dict[str, str]:
        """Those of each request."""
        return {"Authorization": f"Bearer {self.key}"}


async def answer_states(gateway: GatewayAccess, question: Question) -> AsyncGenerator[dict[str, Any], None]:
    """Yield the whole answer so far, again and again. The last state has `done`, and perhaps a `note`."""
    state = {"text": "", "reasoning": "", "note": ""}
    has_grown = asyncio.Event()
    reading = asyncio.create_task(_read(gateway, question, state, has_grown))
    try:
        while True:
            await has_grown.wait()
            has_grown.clear()
            began = time.monotonic()
            is_done = reading.done()
            shown = {**state, "html": rendered(state["text"]), "done": is_done}
            pause_s = max(SHOW_S, 20 * (time.monotonic() - began))
            yield shown
            if is_done:
                await reading  # raises what it has not expected
                return
            await asyncio.wait([reading], timeout=pause_s)
    finally:
        reading.cancel()
        await asyncio.wait([reading])


async def _read(gateway: GatewayAccess, question: Question, state: dict[str, str], has_grown: asyncio.Event) -> None:
    try:
        async for choice in _choices(gateway, question):
            delta = choice.get("delta") or {}
            state["text"] += choice.get("text") or delta.get("content") or ""
            state["reasoning"] += delta.get("reasoning_content") or delta.get("reasoning") or ""
            if choice.get("finish_reason") == "length":
                state["note"] = "The answer was cut off at its limit."
            has_grown.set()
    except ValueError as error:
        state["note"] = str(error)
    except (aiohttp.ClientError, TimeoutError):
        state["note"] = "The connection to the model has ended. The club may be starting again."
    finally:
        has_grown.set()


async def _choices(gateway: GatewayAccess, question: Question) -> AsyncIterator[dict[str, Any]]:
    """Raises ValueError with the gateway's sentence."""
    body = question.model_dump(exclude={"turns"}, exclude_none=True) | {"stream": True}
    async with gateway.session.get(f"{gateway.url}/v1/models", headers=gateway.headers) as reply:
        model = _checked(await reply.json())["data"][0]
    if model.get("chat", True):
        path = "chat/completions"
        body["messages"] = [one.model_dump() for one in question.turns]
    else:  # a new model only continues a text
        path = "completions"
        body["prompt"] = question.turns[-1].content
        body.setdefault("max_tokens", PLAIN_TOKENS)
    async with gateway.session.post(f"{gateway.url}/v1/{path}", json=body, headers=gateway.headers) as reply:
        if not reply.ok:
            _checked(await reply.json())
        async for line in reply.content:
            if line.strip() == b"data: [DONE]":
                return
            if line.startswith(b"data: "):
                for choice in _checked(json.loads(line.removeprefix(b"data: ")))["choices"]:
                    yield choice
    raise aiohttp.ClientPayloadError


def _checked(values: dict[str, Any]) -> dict[str, Any]:
    if "error" in values:
        raise ValueError(values["error"]["message"])
    return values
