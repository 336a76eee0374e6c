"""Takes the rows of a live source from the driver, and lets that read the newest weights."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from actors.interface.spec import ParticipantSpec
from actors.live_source.live_rows import LiveRows
from actors.live_source.requests import (
    STEPS_AHEAD,
    GiveRows,
    RowsRequest,
    RowsStatus,
    StatusRequest,
    Weights,
    WeightsRequest,
)
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.extension import ParticipantExtension, ParticipantParts
from actors.shards.extension import PARAMETER, ReadParameters
from actors.steps.shared import events
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.step_state import StepContext
from checkpoint.format.slices import TensorSlice

ELEMENTS_AT_ONCE = 1 << 24
"""The parameters of one answer, unless a single tensor has more. With more, a participant needs more memory."""
DRIVER_GRACE_S = 60.0
"""A living driver ends the run itself when its source is late, and knows more about the cause."""


class LiveSource(ParticipantExtension):
    """Answers the driver; see `requests.py`. `timeout_s` is the time that the source has for a round."""

    def __init__(self, parts: ParticipantParts, timeout_s: float) -> None:
        self._parts = parts
        self._patience_s = timeout_s + DRIVER_GRACE_S
        self._context: StepContext | None = None
        self._lacks_rows = asyncio.Event()
        self._asked_at = parts.clock.monotonic()

    def amend(self, setup: StepSetup) -> StepSetup:
        """No step begins before its rows are here."""
        return replace(setup, has_live_source=True)

    def begin(self, spec: ParticipantSpec, context: StepContext, checkpoints: RunCheckpoints) -> None:
        """Begin to answer."""
        self._context = context
        self._asked_at = self._parts.clock.monotonic()
        self._parts.spawn(self._stop_without_driver(context))

    def settled(self, context: StepContext) -> None:
        """Wake the driver when the run needs it."""
        if context.ready and not context.has_rows:
            self._lacks_rows.set()
        else:
            self._lacks_rows.clear()

    async def _stop_without_driver(self, context: StepContext) -> None:
        while context.has_rows or self._parts.clock.monotonic() < self._asked_at + self._patience_s:  # noqa: ASYNC110
            await asyncio.sleep(DRIVER_GRACE_S)
        reason = f"step {context.step + 1} needs rows, and no driver has run their source for {self._patience_s:.0f} s"
        self._parts.tell(events.SaveAndStop(reason))

    async def answer(self, request: object) -> object | None:
        """Answer the driver, once the run has begun here."""
        context = self._context
        rows = self._parts.shards.source
        if context is None or not isinstance(rows, LiveRows):
            return None
        match request:
            case StatusRequest(wait_s):
                self._asked_at = self._parts.clock.monotonic()
                if wait_s:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(self._lacks_rows.wait(), wait_s)
                return _status(context)
            case GiveRows(step, given):
                kept = {**given, **rows.steps}
                rows.steps = {number: one for number, one in kept.items() if abs(number - step) <= STEPS_AHEAD}
                self._parts.tell(events.RowsHeld(frozenset(rows.steps)))
                return _status(context)
            case RowsRequest():
                return rows.steps
            case WeightsRequest():
                return await self._weights(context, request)
        return None

    async def _weights(self, context: StepContext, request: WeightsRequest) -> Weights | None:
        if not _holds(context, request):
            return None
        shards = self._parts.shards
        left = [one for one in shards.inventory if one.name.startswith(PARAMETER)][request.first :]
        names = _next_names(left)
        answers: list[Any] = []
        if reading := shards.call(ReadParameters(names), answers.extend):
            await asyncio.wait([reading])
        if not (answers and _holds(context, request)):
            return None
        return Weights(answers[0], is_last=len(names) == len(left))


def _status(context: StepContext) -> RowsStatus:
    held = context.held.row_steps
    return RowsStatus(context.timeline, context.step, context.last_step, context.me.stage, context.ready, held)


def _holds(context: StepContext, request: WeightsRequest) -> bool:
    place = context.timeline, context.step, context.me.stage
    return context.ready and place == (request.timeline, request.commit, request.stage)


def _next_names(tensors: Sequence[TensorSlice]) -> tuple[str, ...]:
    names: list[str] = []
    elements = 0
    for tensor in tensors:
        elements += math.prod(tensor.shape)
        if names and elements > ELEMENTS_AT_ONCE:
            break
        names.append(tensor.name)
    return tuple(names)
