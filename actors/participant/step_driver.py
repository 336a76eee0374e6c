"""Drives the step protocol of one participant in real time, from the moment at which the run has begun for it."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence

from actors.faults.inject import FaultHook
from actors.faults.trigger import step_of
from actors.interface.clock import Clock
from actors.participant.effect_executor import EffectExecutor
from actors.participant.storage.stable_storage import StableStorage
from actors.steps.protocol import StepProtocol
from actors.steps.shared import events
from actors.steps.shared.effects import Effect

MAX_TICK_S = 0.5
"""Longest time between two looks at the clock. Longer ones save little; shorter ones notice a stall sooner."""
MIN_TICK_S = 0.01
"""Shortest time between two looks at the clock: deadlines are late by up to this, and the process stays responsive."""
STALLED_S = 1.0
"""A timer that is late by this much shows that the process did not run. With less, a busy machine looks stopped; with
more, a participant blames its peers for its own stall."""


class StepDriver:
    """Feeds events to the step protocol in real time, and its effects to the executor.

    `ParticipantRuntime` makes it when the run has begun, calls `handle` for each event, and runs `keep_time` as a task.
    All of that has to happen in one event loop. An effect may call `handle` again: that event waits until all effects
    of the present one are carried out, so the protocol is never re-entered.

    If the protocol or an effect raises, `broken` is told and the error is raised again. After an error inside the
    protocol, no further event reaches it.

    After `lease_until`, events wait until the lease is renewed. To the others, the participant is then frozen.

    Args:
        protocol: this participant's step protocol.
        executor: carries out the effects, in their order.
        storage: remembers that the run has begun.
        clock: gives the time of each event.
        faults: sees each effect before it is carried out, and may end the process there.
        broken: called with the event and the error if handling an event fails.
        settled: called whenever all events are handled, and their effects carried out.
    """

    def __init__(
        self,
        protocol: StepProtocol,
        executor: EffectExecutor,
        storage: StableStorage,
        clock: Clock,
        faults: FaultHook,
        broken: Callable[[events.Event, Exception], None] = lambda event, error: None,
        settled: Callable[[], None] = lambda: None,
    ) -> None:
        self.protocol = protocol
        self._executor = executor
        self._storage = storage
        self._clock = clock
        self._faults = faults
        self._events: deque[events.Event] = deque()
        """The events that wait until the effects under way are carried out."""
        protocol.context.mesh.intercept = self._with_faults
        self._busy = False
        self._on_broken = broken
        self._settled = settled
        self._broken = False
        """The protocol's state may be half changed, so it gets no further events."""
        self.lease_until = math.inf
        """The monotonic time until which this participant may act; see `LEASE_S`."""

    def handle(self, event: events.Event) -> None:
        """Give an event to the protocol, and carry out its effects. Events that they cause come after all of them."""
        self._events.append(event)
        if self._busy or self._broken:
            return
        self._busy = True
        try:
            while self._events and self._has_lease:
                event = self._events.popleft()
                self._handle(event)
        except Exception as error:
            self._on_broken(event, error)
            raise
        finally:
            self._busy = False
        self._settled()

    @property
    def _has_lease(self) -> bool:
        return self._clock.monotonic() < self.lease_until

    def _handle(self, event: events.Event) -> None:
        protocol = self.protocol
        faults = self._faults
        leads = protocol.is_leader
        self._broken = True  # unless the next line returns
        following = protocol.handle(self._clock.monotonic(), event)
        self._broken = False
        for effect in following:
            for one in self._with_faults(effect, leads=leads):
                self._executor.execute(one)
        if protocol.started:
            self._storage.begin()
        if protocol.context.plan.workers and not protocol.finished:
            faults.in_step(protocol.step, leads=protocol.is_leader)

    def _with_faults(self, effect: Effect, *, leads: bool = False) -> Sequence[Effect]:
        """Let the faults happen that are due before an effect; return what is carried out in its place."""
        self._faults.before(effect, step_of(effect, self.protocol.step), leads=leads)
        return self._faults.instead(effect, self.protocol.context)

    async def keep_time(self) -> None:
        """Send a `Tick` when the protocol's next deadline is due; ends when the run has failed."""
        while not (self.protocol.failed or self._broken):
            deadline = self.protocol.next_deadline()
            now = self._clock.monotonic()
            pause = MAX_TICK_S if deadline is None else min(MAX_TICK_S, max(MIN_TICK_S, deadline - now))
            await asyncio.sleep(pause)
            while not self._has_lease:  # noqa: ASYNC110
                await asyncio.sleep(MAX_TICK_S)
            late = self._clock.monotonic() - now - pause
            self.handle(events.Tick(late if late > STALLED_S else 0.0))
