"""Asks a run for tokens through one of its participants on this Ray cluster, the *entry*."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable, Sequence
from itertools import count
from typing import Any

import msgpack

from actors.inference.driver_requests import GetGatewayAccess
from actors.inference.gateway_socket import MAX_MESSAGE, GatewayAccess, Word, unpacker
from actors.inference.serving.requests import Finish, Hop, Reason, RefusedError, Request, ServingState, Update
from actors.steps.consensus.timeline import step_of
from sharding.sampling.rule import Score

# Time for the first participant to say where it listens, and then for the others.
ANSWER_S = 10.0
OTHERS_S = 0.5

CONNECT_S = 2.0

# An entry that does not answer this many pings in a row is replaced, if there is another one.
PING_S = 0.5
SILENT_PINGS = 4

LOST_PINGS = 60
"""The same without another one."""
MAX_ENTRIES = 4
"""The most entry participants that a request tries without a token coming."""
UNREACHABLE = (
    "No participant of the run answers on this machine. It may still be starting, or have ended. A training run "
    "answers only with serve.while_training=true."
)

Message = tuple[Any, ...]


class EntryLostError(Exception):
    """The connection to an entry has ended."""


class EntryConnection:
    """A connection to one participant; see `actors.inference.gateway_socket`.

    Args:
        access: of the participant.
        streams: of its socket.
        has_others: returns whether another participant could take its place.
    """

    def __init__(
        self,
        access: GatewayAccess,
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        has_others: Callable[[], bool],
    ) -> None:
        self.access = access
        self._reader, self._writer = streams
        self._has_others = has_others
        self.is_open = True
        self._keys = count(1)
        self._is_asked = asyncio.Event()
        self._queues: dict[int, asyncio.Queue[Message | None]] = {}
        self._silent = 0
        self._writer.write(access.secret)
        self._tasks = [asyncio.create_task(self._read()), asyncio.create_task(self._ping())]

    async def ask(self, word: Word, *values: object) -> AsyncGenerator[Message]:
        """Yield (word, values...) of each reply, until the caller closes it. Raises EntryLostError."""
        key = next(self._keys)
        queue = self._queues[key] = asyncio.Queue()
        self._is_asked.set()
        try:
            self._send(word, key, *values)
            while self.is_open or not queue.empty():
                if (message := await queue.get()) is not None:
                    yield message
            raise EntryLostError
        finally:
            del self._queues[key]
            if word is Word.GENERATE:
                self._send(Word.CANCEL, key)

    def _send(self, *message: object) -> None:
        try:
            data = msgpack.packb(message)
        except OverflowError:
            raise RefusedError(Reason.INVALID, "The request has a number that is too large.") from None
        if len(data) > MAX_MESSAGE // 2:
            raise RefusedError(Reason.TOO_LONG, "The prompt is longer than any model's context.")
        if self.is_open:
            self._writer.write(data)

    async def _read(self) -> None:
        messages = unpacker()
        try:
            with contextlib.suppress(OSError):
                while data := await self._reader.read(1 << 16):
                    self._silent = 0
                    messages.feed(data)
                    for word, key, *values in messages:
                        if key in self._queues:
                            self._queues[key].put_nowait((word, *values))
        finally:
            self.close()

    async def _ping(self) -> None:
        """Count pings and not seconds, so that a stall of this process is not taken for one of the entry."""
        while self._silent <= (SILENT_PINGS if self._has_others() else LOST_PINGS):
            if not self._queues:
                self._silent = 0
                self._is_asked.clear()
                await self._is_asked.wait()
            await asyncio.sleep(PING_S)
            self._silent = self._silent + 1 if self._queues else 0
            if self._silent > 1:
                self._send(Word.PING, 0)
        self.close()

    def close(self) -> None:
        """End all its answers: the entry frees their caches."""
        if self.is_open:
            self.is_open = False
            self._writer.close()
            for task in self._tasks:
                task.cancel()
            for queue in self._queues.values():
                queue.put_nowait(None)


class MeshModel:
    """Implements `ServedModel`. If its entry is lost, another participant continues the answers.

    Args:
        actors: returns the MeshActors that may be asked. It is called in a thread, and Ray is connected.
    """

    def __init__(self, actors: Callable[[], Sequence[Any]]) -> None:
        self._actors = actors
        self._entry: EntryConnection | None = None
        self._others: list[GatewayAccess] = []
        """Entries that were not tried yet, the best one last."""
        self._connecting = asyncio.Lock()
        self._closed = False

    async def generate(self, request: Request) -> AsyncGenerator[Update]:
        """See `ServedModel`."""
        fields = [getattr(request, one.name) for one in dataclasses.fields(request)]
        answered: list[int] = []
        version = -1
        route = tuple[Hop, ...]()
        failures = 0
        while True:
            entry = await self._connected()
            try:
                async with contextlib.aclosing(entry.ask(Word.GENERATE, fields, answered, version)) as replies:
                    async for word, *values in replies:
                        if word == Word.REFUSED:
                            raise RefusedError(Reason(values[0]), values[1])
                        ids, finish, news, rows, cached = values
                        if news is not None:
                            version, route = news[0], tuple(Hop(*hop) for hop in news[1])
                        answered += ids
                        failures = 0
                        scores = tuple(Score(*row) for row in rows)
                        yield Update(ids, route, step_of(version), Finish(finish) if finish else None, scores, cached)
                        if finish:
                            return
            except EntryLostError:
                refusal = RefusedError(Reason.UNAVAILABLE, UNREACHABLE)
            except RefusedError as error:
                if error.reason is not Reason.UNAVAILABLE:
                    raise
                refusal = error
                entry.close()  # it has left the run, or is not in it yet
            if (failures := failures + 1) >= MAX_ENTRIES:
                raise refusal

    async def state(self) -> ServingState:
        """See `ServedModel`."""
        for _ in range(MAX_ENTRIES):
            entry = await self._connected()
            with contextlib.suppress(EntryLostError):
                async with contextlib.aclosing(entry.ask(Word.STATE)) as replies:
                    state = ServingState(*(await anext(replies))[1:])
                if state.problem and not state.requests:  # by the next question, another entry may be better
                    self._others.clear()
                    entry.close()
                return state
        raise RefusedError(Reason.UNAVAILABLE, UNREACHABLE)

    async def close(self) -> None:
        """See `ServedModel`."""
        self._closed = True
        if self._entry is not None:
            self._entry.close()

    async def _connected(self) -> EntryConnection:
        """Return the connection to the entry, or to a new one. Raises RefusedError."""
        async with self._connecting:
            has_asked = False
            while not self._closed:
                if self._entry is not None and self._entry.is_open:
                    return self._entry
                if self._others:
                    await self._connect(self._others.pop())
                elif has_asked:
                    break
                else:
                    self._others = await asyncio.to_thread(self._accesses)
                    has_asked = True
        raise RefusedError(Reason.UNAVAILABLE, UNREACHABLE)

    async def _connect(self, access: GatewayAccess) -> None:
        with contextlib.suppress(OSError):
            streams = await asyncio.wait_for(asyncio.open_connection(access.host, access.port), CONNECT_S)
            self._entry = EntryConnection(access, streams, lambda: bool(self._others))

    def _accesses(self) -> list[GatewayAccess]:
        """Ask the participants where they listen. One of the last stage comes last: it has the tokens first."""
        import ray

        if not ray.is_initialized():  # otherwise a call would start a Ray cluster
            return []
        node = ray.get_runtime_context().get_node_id()
        calls = [actor.ask.remote(GetGatewayAccess(node)) for actor in self._actors()]
        found = []
        if calls and ray.wait(calls, timeout=ANSWER_S)[0]:
            for call in ray.wait(calls, num_returns=len(calls), timeout=OTHERS_S)[0]:
                with contextlib.suppress(ray.exceptions.RayError):
                    found.append(ray.get(call))
        return sorted(filter(None, found), key=lambda access: access.stage)
