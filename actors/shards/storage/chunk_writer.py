"""Writes the state that a participant fetches from others to its disk."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from actors.interface.spec import ParticipantSpec
from actors.run_events.base import RunEvent
from actors.run_events.parameters import StateNotStored
from actors.shards.storage.state_saver import fetched_state, states_folder
from actors.steps.shared import events
from actors.steps.shared.effects import StoreChunk
from checkpoint.format.slices import TensorSlice
from checkpoint.states.shared_state import ReceivedState


class ChunkWriter:
    """Chunks are compared with their hashes and written in threads, beside the event loop.

    Args:
        spec: the participant.
        inventory: of its stage's state.
        tell: takes events for the protocol.
        add_event: takes events for the user.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        inventory: Sequence[TensorSlice],
        tell: Callable[[events.Event], None],
        add_event: Callable[[RunEvent], None],
    ) -> None:
        self._spec = spec
        self._inventory = inventory
        self._tell = tell
        self._add_event = add_event
        self._path = states_folder(spec) / "arriving.state"
        self._state: ReceivedState | None = None
        self._commit = self._failed = -1
        """Commit of the state that arrives, and of the one that could not be written."""

    async def store(self, effect: StoreChunk) -> None:
        """Write a chunk; `ChunkStored` answers, unless the disk fails. Then the chunk is requested again later."""
        try:
            if self._state is None or effect.commit != self._commit:
                block_bytes = 4 * effect.chunk_size
                self._state = ReceivedState(self._path, self._spec.stage.index, self._inventory, block_bytes)
                self._commit = effect.commit
            intact = await asyncio.to_thread(self._state.store, effect.chunk, effect.digest, effect.values)
        except OSError as error:
            if self._failed != effect.commit:
                self._failed = effect.commit
                self._add_event(StateNotStored(self._spec.name, effect.commit, error.strerror or str(error)))
            return
        self._tell(events.ChunkStored(effect.commit, effect.chunk, effect.digest, intact, effect.peer))

    def complete(self) -> None:
        """Put the state where the shards load it. Chunks that arrive later belong to another one."""
        self._state = None
        with contextlib.suppress(OSError):  # the shards report that it is missing
            self._path.replace(fetched_state(self._spec))
