"""Records what a participant does during one step, in a bounded number of equal slices of time."""

from __future__ import annotations

import math

from actors.steps.consensus.commit_record import MAX_SLICES, DeviceState, LineState, StepTimeline

FIRST_SLICE_S = 2**-10
WORKING = (DeviceState.FORWARD, DeviceState.BACKWARD, DeviceState.WEIGHTS, DeviceState.UPDATE)


class TimelineRecorder:
    """Slices are twice as long whenever there would be more than `MAX_SLICES`, so a step of any length fits.

    Args:
        began: time at which the step begins, in seconds. What is earlier is left out.
    """

    def __init__(self, began: float) -> None:
        self._began, self._slice_s = began, FIRST_SLICE_S
        states = (*WORKING, DeviceState.AVERAGING, LineState.SENDING, LineState.RECEIVING)
        self._seconds: dict[DeviceState | LineState, list[float]] = {state: [0.0] * MAX_SLICES for state in states}

    def add(self, state: DeviceState | LineState, began: float, ended: float) -> None:
        """Add an interval. Those of different states may overlap."""
        self._make_room(ended)
        begin, end = (max(0.0, moment - self._began) / self._slice_s for moment in (began, ended))
        seconds = self._seconds[state]
        for index in range(int(begin), math.ceil(end)):
            seconds[index] += (min(end, index + 1) - max(begin, index)) * self._slice_s

    def timeline(self, now: float) -> StepTimeline:
        """Return the timeline from the beginning of the step until now."""
        self._make_room(now)
        indices = range(round((now - self._began) / self._slice_s))
        return StepTimeline(self._slice_s, "".join(map(self._devices, indices)), "".join(map(self._links, indices)))

    def _make_room(self, moment: float) -> None:
        while moment - self._began > MAX_SLICES * self._slice_s:
            self._slice_s *= 2
            for seconds in self._seconds.values():
                merged = [first + second for first, second in zip(seconds[::2], seconds[1::2], strict=True)]
                seconds[:] = merged + [0.0] * len(merged)

    def _devices(self, index: int) -> DeviceState:
        if self._mostly(index, *WORKING):
            return max(WORKING, key=lambda state: self._seconds[state][index])
        return DeviceState.AVERAGING if self._mostly(index, DeviceState.AVERAGING) else DeviceState.WAITING

    def _links(self, index: int) -> LineState:
        if self._mostly(index, LineState.SENDING):
            return LineState.BOTH if self._mostly(index, LineState.RECEIVING) else LineState.SENDING
        return LineState.RECEIVING if self._mostly(index, LineState.RECEIVING) else LineState.IDLE

    def _mostly(self, index: int, *states: DeviceState | LineState) -> bool:
        """Whether these states fill half of a slice at least."""
        return 2 * sum(self._seconds[state][index] for state in states) >= self._slice_s
