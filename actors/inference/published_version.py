"""Keeps the weights of `serve.published`, or of one of `serve.versions`, in the shards, so that they can answer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from actors.inference.events import PublishedNotLoaded
from actors.inference.shard_calls import LoadPublished
from actors.interface.serve_config import PublishedCheckpoint
from actors.participant.extension import ParticipantParts
from actors.participant.sealed_checkpoints import SealedCheckpoints
from actors.steps.shared.step_state import StepContext

RETRY_S = 60.0


@dataclass(eq=False, repr=False)
class PublishedVersion:
    """Loads the checkpoint into each new group of shards. A failure keeps answers from coming, but never a step."""

    parts: ParticipantParts
    checkpoint: PublishedCheckpoint
    sealed: SealedCheckpoints
    changed: Callable[[], None]
    """Called when the weights have arrived."""
    is_loaded: bool = False
    _attempt: object = None
    """A token that stands for the load into the present shards. None while they cannot take one."""

    @property
    def version(self) -> int:
        """The number by which the serving protocol knows these weights."""
        return self.checkpoint.version

    def follow(self, context: StepContext) -> None:
        """Begin or give up a load. Call it after each event of the step protocol."""
        if not context.held.built:
            self._attempt = None
            self.is_loaded = False
        elif self._attempt is None and context.view.member(context.me.peer_id) is not None:
            self._attempt = object()
            self.parts.spawn(self._load(self._attempt))

    async def _load(self, attempt: object) -> None:
        def is_awaited() -> bool:
            return attempt is self._attempt

        said = ""
        while is_awaited():
            try:
                keys = await self.sealed.published_keys(self.checkpoint, is_awaited)
                if keys is None or not is_awaited():
                    continue
                problem = await self._read_into_shards(keys)
            except ValueError as error:  # the store's errors are among these
                problem = str(error)
            if not is_awaited():
                return
            if not problem:
                self.is_loaded = True
                self.changed()
                return
            if problem != said:
                self.parts.log.add(
                    PublishedNotLoaded(self.parts.spec.name, self.checkpoint.id.commit, problem.rstrip("."))
                )
            said = problem
            await asyncio.sleep(RETRY_S)

    async def _read_into_shards(self, keys: tuple[bytes, ...]) -> str:
        """Return why the shards could not read the weights, or an empty text."""
        problems: list[str] = []
        if (loading := self.parts.shards.call(LoadPublished(self.checkpoint, keys), problems.extend)) is not None:
            await asyncio.wait([loading])
        if not problems:
            return "its shards have ended"
        return next(filter(None, problems), "")
