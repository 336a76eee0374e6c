"""Gets the pretrained weights that a stage's shards are built with.

`ShardSupervisor` asks for them before each build. They normally come from the *source*, `model.pretrained`. In a LoRA
run, a machine without the source can fetch the frozen weights from other replicas instead: the step protocol does that,
and has `StageWeights` store the chunks.  `source_weights.py` reads the source and reports the progress.

Without the source, the order is: `frozen` sends `WeightsMissing` and waits, the protocol sends `StoreWeights` for each
chunk and then `KeepWeights`, and `frozen` finds the file on disk. The replica that provides them gets `OpenWeights`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from actors.interface.spec import ParticipantSpec
from actors.run_events.base import RunEvent
from actors.run_events.weights import SourceUnusable, WeightsDiskFailed
from actors.shards.source_weights import SourceWeights
from actors.shards.storage.frozen_weights import KeptWeights, WeightChunks
from actors.steps.shared import effects, events
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.stage_tensors import stage_shapes

# Time without any chunk from replicas after which the source is tried again. It doubles each time.
RETRY_S = 60.0
MAX_RETRY_S = 900.0

NO_SOURCE = "This machine does not have the model."


@dataclass(frozen=True)
class Prepared:
    """What shards are built from."""

    spec: ParticipantSpec
    """Its `model.pretrained` says where the weights are. `pretrained_hash` is empty if they are verified already."""
    initial: bool = True
    """Whether the shards will have the values of commit 0."""
    fetched: str = ""
    """Digest of the frozen weights, if they are from replicas."""


class StageWeights:
    """The weights of one stage. Disks and networks are waited for in threads.

    Args:
        spec: the participant, with its stage.
        tell: takes events for the protocol.
        add_event: takes events for the user.
    """

    def __init__(
        self, spec: ParticipantSpec, tell: Callable[[events.Event], None], add_event: Callable[[RunEvent], None]
    ) -> None:
        self._spec = spec
        self._tell = tell
        self._add_event = add_event
        self._kept = KeptWeights(spec)
        self._disk = asyncio.Lock()
        """A lock that keeps the order of what is done in the participant's folder."""
        self._arrived = asyncio.Event()
        self._stored = 0
        self._closed = False
        self._paths: list[Path] = []
        """The files of the source that hold the stage."""
        self._chunks: WeightChunks | None = None

    async def trained(self, *, initial: bool, required: bool) -> Prepared:
        """Prepare a full fine-tuning. Only commit 0 is in the source; any other is loaded into shards without values.

        Args:
            initial: whether the shards should have commit 0.
            required: raise PretrainedError if they cannot.
        """
        try:
            if initial:
                return await self._from_source()
        except PretrainedError as error:
            if required:
                raise
            self._add_event(SourceUnusable(self._spec.name, self._spec.stage.index, str(error)))
        return Prepared(self._with("", self._spec.model.pretrained_hash), initial=False)

    async def frozen(self) -> Prepared | None:
        """Prepare LoRA. Without a source, wait until the protocol has fetched the weights; None after `close`."""
        spec = self._spec
        retry_s = RETRY_S
        # True while the request to the replicas is open: the source is retried then, but nothing is announced again.
        is_asked = False
        while not self._closed:
            self._arrived.clear()
            if not is_asked and (prepared := await self._from_disk()) is not None:
                return prepared
            try:
                return await self._from_source()
            except PretrainedError as error:
                if not is_asked and not self._closed:
                    self._add_event(SourceUnusable(spec.name, spec.stage.index, str(error)))
                    elements = tuple(map(math.prod, stage_shapes(spec.model, spec.stage).values()))
                    self._tell(events.WeightsMissing(spec.stage.index, elements, str(error)))
            is_asked = not await self._arrives(retry_s)
            retry_s = min(MAX_RETRY_S, 2 * retry_s)
        return None

    async def _from_disk(self) -> Prepared | None:
        async with self._disk:
            self._chunks = await asyncio.to_thread(self._kept.find)
        if self._chunks is None:
            return None
        digest = self._chunks.offer.digest
        return Prepared(self._with(str(self._kept.folder(digest)), ""), fetched=digest)

    async def _arrives(self, seconds: float) -> bool:
        """Wait for the last chunk; return False if none has come for so long."""
        before = -1
        while self._stored != before and not self._arrived.is_set():
            before = self._stored
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._arrived.wait(), seconds)
        return self._arrived.is_set()

    def _with(self, source: str, pin: str) -> ParticipantSpec:
        model = dataclasses.replace(self._spec.model, pretrained=source, pretrained_hash=pin)
        return dataclasses.replace(self._spec, model=model)

    # The source

    async def _from_source(self) -> Prepared:
        """Get the tensors of the stage, verified and quantised. Raises PretrainedError."""
        model = self._spec.model
        if not model.pretrained:
            raise PretrainedError(NO_SOURCE)
        loop = asyncio.get_running_loop()
        is_awaited = True

        def add_event(event: RunEvent) -> None:
            loop.call_soon_threadsafe(self._add_event, event)

        source = SourceWeights(self._spec, add_event, lambda: is_awaited and not self._closed)
        try:
            self._paths = await asyncio.to_thread(source.prepare)
            self._chunks = None
        finally:
            is_awaited = False  # a thread cannot be cancelled, and would download for hours
        return Prepared(self._with(model.pretrained, ""))

    # Effects of the protocol

    async def execute(self, effect: effects.OpenWeights | effects.StoreWeights | effects.KeepWeights) -> None:
        """Carry out an effect. If the disk fails, the user is told, and the protocol tries again later."""
        try:
            async with self._disk:
                if not self._closed:
                    await self._execute(effect)
        except (OSError, ValueError) as error:
            writes = not isinstance(effect, effects.OpenWeights)
            self._add_event(WeightsDiskFailed(self._spec.name, writes, getattr(error, "strerror", "") or str(error)))
            if not writes:
                self._tell(events.WeightsOpened())
        if isinstance(effect, effects.KeepWeights):
            self._arrived.set()

    async def _execute(self, effect: effects.OpenWeights | effects.StoreWeights | effects.KeepWeights) -> None:
        match effect:
            case effects.OpenWeights():
                chunks = self._chunks = self._chunks or await asyncio.to_thread(WeightChunks, self._spec, self._paths)
                self._tell(events.WeightsOpened(chunks.offer.types, chunks))
            case effects.StoreWeights():
                await asyncio.to_thread(self._kept.store, effect)
                self._stored += 1
                self._tell(events.WeightsStored(effect.digest, effect.chunk))
            case effects.KeepWeights():
                await asyncio.to_thread(self._kept.keep, effect)

    def drop(self) -> None:
        """Delete fetched weights, which takes no time."""
        self._chunks = None
        self._kept.delete()

    def close(self) -> None:
        """Delete what was fetched, and tell the protocol nothing more, because the participant serves another stage."""
        self._closed = True
        self._tell = lambda event: None
        self._arrived.set()
        self.drop()
