"""Hands the rows of a live source to the participants, and reads the weights that the source asks for.

    a step has no rows ─> its leader pauses ─> the source gives a round ─> all participants get its steps ─> they train
                                                   └─ reads each stage's weights from one replica, if it samples

Rows that were given once are kept. So a participant that restarts, and a run that goes back, get the same ones.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

import numpy.typing as npt

from actors.live_source.live_rows import StepRows
from actors.live_source.requests import STEPS_AHEAD, GiveRows, RowsRequest, RowsStatus, StatusRequest, WeightsRequest
from actors.run_events.base import RunEvent
from actors.run_events.driver import SourceEnded
from orchestrator.config.run_config import RunConfig
from orchestrator.live_source.events import RoundGiven, SourceFailed
from orchestrator.live_source.rounds import Rounds
from orchestrator.run.ending.errors import SourceError

KEPT_BYTES = 1 << 29
"""The newest compressed rows that stay in the driver's memory. With less, a run cannot go back as far."""
STATUS_TIMEOUT_S = 1.0
TRANSFER_TIMEOUT_S = 60.0


class RunOverError(BaseException):
    """The run has ended while its source waits for weights. It passes through the source's handlers of `Exception`."""


class Participants(Protocol):
    """The participants of a run, as its driver reaches them."""

    def names(self) -> list[str]:
        """Return the names of all that may answer."""

    def ask(self, requests: Mapping[str, object], timeout_s: float) -> dict[str, Any]:
        """Send each one of `actors.live_source.requests`. Return the answers that come in time, without None."""

    def wait(self) -> None:
        """Let a moment pass, or less if a participant lacks rows. Raises RunOverError."""

    def now(self) -> float:
        """Return a monotonic time in seconds."""


class Feeder:
    """Runs a live source for one driver. Its methods may take as long as the source does.

    Attributes:
        error: why the source cannot go on. The driver then stops the run with a checkpoint, and fails it.
        has_ended: whether the source has given its last round. The driver then stops the run, which has finished.
        asked: the step for which the source works now, and since when.
    """

    def __init__(self, config: RunConfig, participants: Participants, report: Callable[[RunEvent], None]) -> None:
        self.error: SourceError | None = None
        self.has_ended = False
        self.asked: tuple[int, float] | None = None
        self._participants = participants
        self._report = report
        self._stages = config.layout.stages
        self._rounds = Rounds(config, self._weights)
        self._kept: dict[int, StepRows] = {}
        self._weights_s = 0.0

    @property
    def stop_reason(self) -> str:
        """Why the driver has to stop the run; empty while the source goes on."""
        if self.error is not None:
            return "its source has failed"
        return "its source has ended" if self.has_ended else ""

    def poll(self) -> None:
        """Give the participants what they lack, and ask the source for a round if the run has come to it."""
        if self.stop_reason:
            return
        try:
            statuses = self._supply()
            if (step := self._awaited_step(statuses)) is not None:
                self._next_round(step)
                self._supply()
        except SourceError as error:
            self.fail(error)

    def fail(self, error: SourceError) -> None:
        """Report why the source cannot go on, unless an earlier reason is known."""
        if self.error is None:
            self._report(SourceFailed(error.trace, str(error)))
            self.error = error

    def close(self) -> None:
        """Let the source clean up."""
        with contextlib.suppress(RunOverError):
            self._rounds.close()

    def _supply(self) -> dict[str, RowsStatus]:
        """Hand out the kept rows of the next steps. Return the status of those who are at the newest step."""
        ask = self._participants.ask
        statuses: dict[str, RowsStatus] = ask(
            dict.fromkeys(self._participants.names(), StatusRequest()), STATUS_TIMEOUT_S
        )
        timeline, step = max(((status.timeline, status.step) for status in statuses.values()), default=(0, -1))
        if step < 0:
            return {}
        if step not in self._kept:  # an earlier driver may have given them
            holders = [name for name, status in statuses.items() if step in status.held]
            for rows in ask(dict.fromkeys(holders, RowsRequest()), TRANSFER_TIMEOUT_S).values():
                self._kept = dict(sorted((rows | self._kept).items()))
        if step not in self._kept and step < max(self._kept, default=0):
            raise SourceError(
                f"The run has gone back to step {step + 1}, whose rows the driver no longer has. Resume it, and its "
                "source gives new ones."
            )
        coming = self._kept.keys() & range(step, step + STEPS_AHEAD)
        gifts = {
            name: GiveRows(step, {number: self._kept[number] for number in sorted(coming - status.held)})
            for name, status in statuses.items()
            if coming - status.held
        }
        ask(gifts, STATUS_TIMEOUT_S)
        return {name: one for name, one in statuses.items() if (one.timeline, one.step) == (timeline, step)}

    def _awaited_step(self, statuses: Mapping[str, RowsStatus]) -> int | None:
        """Return the step that needs a new round, once every stage holds the weights with which it begins."""
        ready = [status for status in statuses.values() if status.has_weights]
        if len({status.stage for status in ready}) < self._stages:
            return None
        step = ready[0].step
        is_given = step in self._kept or any(step in status.held for status in statuses.values())
        return None if is_given or step >= ready[0].last_step else step

    def _next_round(self, step: int) -> None:
        began = self._participants.now()
        self._weights_s = 0.0
        self.asked = step, began
        try:
            given = self._rounds.next(step)
        finally:
            self.asked = None
        if given is None:
            self._report(SourceEnded(step))
            self.has_ended = True
            return
        self._forget_oldest()
        self._kept.update(enumerate(given.steps, step))
        self._report(RoundGiven(step, len(given.steps), given.rows, self._participants.now() - began, self._weights_s))

    def _forget_oldest(self) -> None:
        size = sum(len(rows.data) for rows in self._kept.values())
        while size > KEPT_BYTES:
            size -= len(self._kept.pop(next(iter(self._kept))).data)

    def _weights(self, commit: int) -> Iterator[tuple[str, npt.NDArray[Any]]]:
        """Yield the parameters of a commit; see `ReadWeights`.

        If the run goes back meanwhile, it gets the kept rows until it is at that commit again. Its weights may then
        differ by rounding, so all stages are read anew.
        """
        began = self._participants.now()
        timeline = -1
        read: dict[int, int] = {}
        """The number of tensors of each stage that is not complete."""
        while read or timeline < 0:
            holders = {name: one for name, one in self._supply().items() if one.step == commit and one.has_weights}
            if holders and (newest := max(status.timeline for status in holders.values())) != timeline:
                timeline = newest
                read = dict.fromkeys(range(self._stages), 0)
            chosen = {status.stage: name for name, status in holders.items() if status.stage in read}
            requests = {name: WeightsRequest(timeline, commit, stage, read[stage]) for stage, name in chosen.items()}
            answers = self._participants.ask(requests, TRANSFER_TIMEOUT_S)
            for name, weights in answers.items():
                stage = requests[name].stage
                yield from weights.tensors.items()
                read[stage] += len(weights.tensors)
                if weights.is_last:
                    del read[stage]
            if not answers:
                self._wait_for_holders()
        self._weights_s += self._participants.now() - began

    def _wait_for_holders(self) -> None:
        """The run's own deadlines apply while it lacks a stage, so that time does not count against the source."""
        asked = self.asked
        self.asked = None
        began = self._participants.now()
        self._participants.wait()
        if asked is not None:
            step, since = asked
            self.asked = step, since + self._participants.now() - began
