"""Calls to MeshActors from an event loop. Any of them may be dead or slow."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import ray

from actors.inference.driver_requests import GetVocabulary

Actors = Callable[[], Sequence[Any]]
"""Returns the MeshActors of this site."""
ANSWER_S = 2.0


async def answer_of(call: Any, timeout_s: float = ANSWER_S) -> Any:
    """Return the result of a Ray call; None if it fails or comes too late."""
    try:
        async with asyncio.timeout(timeout_s):
            return await call
    except TimeoutError, ray.exceptions.RayError:
        return None


async def fetch_vocabulary(actors: Actors) -> bytes:
    """Return the packed vocabulary once a participant has it. One that lacks it asks the founders. No deadline."""
    while True:
        for actor in actors():
            if packed := await answer_of(actor.ask.remote(GetVocabulary())):
                return bytes(packed)
        await asyncio.sleep(0.5)
