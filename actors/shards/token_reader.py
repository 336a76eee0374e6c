"""Reads microbatches from a store outside the event loop, and keeps them until the protocol sends them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from actors.interface.errors import reason
from actors.steps.shared import events
from actors.steps.shared.shard_jobs import TokensOf
from actors.transport.wire.values import Array

AT_ONCE = 8
"""Microbatches that are read at a time."""
RETRY_S = 10.0
"""The seconds between attempts while the store fails. Longer ones spare it; shorter ones end a pause of the run
sooner."""


class TokenReader:
    """Carries out `effects.ReadTokens`.

    Args:
        read: returns the tensors of a microbatch. It has a deadline, and raises when the store fails.
        tell: takes events for the protocol.
        kept: microbatches to keep; more than can be on their way into the pipeline.
    """

    def __init__(
        self, read: Callable[[TokensOf], tuple[Array, ...]], tell: Callable[[events.Event], None], kept: int
    ) -> None:
        self._read = read
        self._tell = tell
        self._kept = kept
        self._threads = ThreadPoolExecutor(AT_ONCE, "tokens")  # a store that hangs must not take the loop's own
        self._ready: dict[TokensOf, tuple[Array, ...]] = {}
        self._under_way: set[TokensOf] = set()
        self._is_closed = False
        self._retried: TokensOf | None = None
        """The microbatch that has failed first. Once it can be read, this participant has the corpus again."""

    @property
    def is_failing(self) -> bool:
        """Whether a microbatch could not be read, and still cannot."""
        return self._retried is not None

    def tensors(self, tokens: TokensOf) -> tuple[Array, ...]:
        """Return a microbatch that `TokensRead` has announced."""
        return self._ready.get(tokens) or self._read(tokens)

    async def read(self, tokens: TokensOf) -> None:
        """Read a microbatch, and tell the protocol."""
        if tokens in self._under_way:
            return
        self._under_way.add(tokens)
        # Only the first microbatch that fails is retried. The others give up after one attempt.
        while (problem := await self._attempt(tokens)) and self._retried in (None, tokens) and not self._is_closed:
            if self._retried is None:
                self._retried = tokens
                self._tell(events.TokensUnreadable(problem))
            await asyncio.sleep(RETRY_S)
        self._under_way.discard(tokens)
        if self._is_closed:
            return
        if self._retried == tokens:
            self._retried = None
            self._tell(events.TokensReadable())
        if not problem:
            self._tell(events.TokensRead(tokens))

    async def _attempt(self, tokens: TokensOf) -> str:
        """Return why a microbatch cannot be read; nothing if it is ready."""
        if self._is_closed:
            return "the reader is closed"
        try:
            cached = self._ready.pop(tokens, None)
            loop = asyncio.get_running_loop()
            self._ready[tokens] = cached or await loop.run_in_executor(self._threads, self._read, tokens)
        except (ValueError, OSError) as error:
            return reason(error)
        if len(self._ready) > self._kept:
            del self._ready[next(iter(self._ready))]
        return ""

    def close(self) -> None:
        """Begin no further read, and announce none that is under way."""
        self._is_closed = True
        self._threads.shutdown(wait=False, cancel_futures=True)
