"""Opens the run's training data at one participant, and reads the microbatches that it originates.

`ShardSupervisor` owns it. The corpus is usable only if its *fingerprint*, a hash of its documents, tokens and samples,
is the run's. *Steering* is the schedule of settings that the run has changed while training, which can give later steps
other samples.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, cast

from actors.interface.counted_tokens import StepSamples, trimmed
from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import SteerableOpener, TokenSource
from actors.run_events.base import RunEvent
from actors.run_events.participant import (
    CorpusDiffers,
    CorpusUnreadable,
)
from actors.shards.token_reader import TokenReader
from actors.steps.shared import events
from actors.steps.shared.shard_jobs import TokensOf
from actors.transport.wire.values import Array
from sharding.codecs.formats import token_dtype
from sharding.plan.steering import Change

TOKENS_AGAIN_S = 2.0
"""The time between two attempts to open a corpus that other members are still sending."""


class ParticipantCorpus:
    """Opens the corpus, compares it with the run's, and returns the token ids of microbatches.

    A participant without a usable corpus still serves its stage, and gets token ids from the others. If the corpus is
    still being sent to this site, `await_arrival` retries until it opens.

    Ordinarily, `tensors` reads a microbatch at once. If reads may wait for a store, or the run has been steered, a
    `TokenReader` reads in threads instead, and the protocol asks for each microbatch beforehand with `read_ahead`.

    Args:
        spec: the participant's name and the run's settings.
        tell: takes events for the protocol.
        add_event: takes events for the user.
    """

    def __init__(
        self, spec: ParticipantSpec, tell: Callable[[events.Event], None], add_event: Callable[[RunEvent], None]
    ) -> None:
        self._spec = spec
        self._tell = tell
        self._add_event = add_event
        self.source: TokenSource | None = None
        self.samples: StepSamples | None = None
        self.steering = spec.steering
        self.is_usable = False
        """Whether the corpus is open, and has the run's fingerprint."""
        self._reader: TokenReader | None = None
        """The reader for a corpus whose reads may wait."""

    async def await_arrival(self) -> None:
        """Open a corpus that other members are still sending, and then tell the protocol."""
        while not await self.open():  # noqa: ASYNC110 - another process writes them
            await asyncio.sleep(TOKENS_AGAIN_S)
        if self.is_usable:
            self._tell(events.TokensReadable())

    async def open(self) -> bool:
        """Open the corpus, and report one that cannot be used. Return False if this site has none."""
        try:
            tokens = await asyncio.to_thread(self._spec.tokens) if self._spec.trains else None
            self.source = tokens
            self.is_usable = tokens is not None and tokens.fingerprint == self._spec.fingerprint
            self._follow_steering()
            if tokens is not None and not self.is_usable:
                self._add_event(CorpusDiffers(self._spec.name, tokens.fingerprint, self._spec.fingerprint))
        except ValueError as error:
            self._add_event(CorpusUnreadable(self._spec.name, str(error)))
            return True
        return tokens is not None

    def steer(self, changes: tuple[Change, ...]) -> None:
        """Apply the run's changes of settings, which may give later steps other samples."""
        if changes != self.steering.changes:
            self.steering = self.steering.after(changes)
            self._follow_steering()

    def _follow_steering(self) -> None:
        """Read the samples of the newest settings from now on. What was read ahead is dropped."""
        spec = self._spec
        tokens = self.source
        train = self.steering.newest.train
        if tokens is not None and self.steering:
            tokens = cast("SteerableOpener", spec.tokens).steered(tokens, self.steering)
        first = spec.checkpoint.first_commit
        self.samples = None if tokens is None else StepSamples(tokens, train, spec.codec_steps, first)
        old_reader = self._reader
        if old_reader is not None:
            old_reader.close()
        if getattr(tokens, "may_wait", False) or (tokens is not None and self.steering):
            in_flight = train.max_in_flight or spec.layout.stages
            kept = 4 * (train.num_microbatches + train.validation_microbatches + in_flight)
            self._reader = TokenReader(self._tensors, self._tell, kept)
        if old_reader is not None and old_reader.is_failing and self.is_usable:
            self._tell(events.TokensReadable())

    @property
    def reads_ahead(self) -> bool:
        """Whether reads may wait, so that the protocol has to ask for a microbatch before it needs the tensors."""
        return self._reader is not None

    @property
    def is_readable(self) -> bool:
        """Whether the corpus is usable, and its store does not fail at present."""
        return self.is_usable and not (self._reader and self._reader.is_failing)

    def read_ahead(self, tokens: TokensOf) -> Coroutine[Any, Any, None]:
        """Return the work that reads a microbatch beside the event loop. Call it only if `reads_ahead`."""
        assert self._reader is not None
        return self._reader.read(tokens)

    def tensors(self, tokens: TokensOf) -> tuple[Array, ...]:
        """Return a microbatch's token ids, and the labels that travel with them to the last stage."""
        return trimmed(self._reader.tensors(tokens) if self._reader else self._tensors(tokens))

    def _tensors(self, tokens: TokensOf) -> tuple[Array, ...]:
        assert self.samples is not None, "only participants that can read the corpus are asked for tokens"
        dtype = token_dtype(self._spec.model.vocab_size)
        return self.samples.tensors(tokens.step, tokens.index, tokens.purpose, dtype)

    def close(self) -> None:
        """Stop reading ahead."""
        if self._reader is not None:
            self._reader.close()
