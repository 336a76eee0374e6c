"""Runs a live source in a thread of the driver, which goes on watching the run meanwhile."""

from __future__ import annotations

import contextlib
import io
import queue
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from typing import IO, Any, cast

import ray

from actors.interface.errors import reason
from actors.interface.status import MeshStatus
from actors.live_source.requests import StatusRequest
from actors.run_events.base import RunEvent
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.config.run_config import RunConfig
from orchestrator.live_source.feeder import Feeder, RunOverError
from orchestrator.live_source.rounds import own_frames
from orchestrator.run.ending.errors import RunFailedError, SourceError
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.participants.launcher import LaunchedParticipant
from orchestrator.telemetry.records.genesis import Genesis

WAIT_S = 0.5
SHORTEST_WAIT_S = 0.005
"""A participant may lack rows for long, as while another stage has no weights."""
TELL_AFTER_S = 60.0
CLOSE_S = 5.0
MAX_NEWS = 10_000
"""Lines and events that wait for the driver's main thread. Beyond, the source waits."""


class RayParticipants:
    """Implements `Participants` with the MeshActors of a driver, whose list changes while the run goes on."""

    def __init__(self, launched: list[LaunchedParticipant]) -> None:
        self.is_closed = False
        self._launched = launched
        self._late: dict[str, Any] = {}
        """The call that a participant has not answered in time. It gets no other one meanwhile."""
        self._waits: dict[str, Any] = {}

    def _actors(self) -> dict[str, Any]:
        if self.is_closed:
            raise RunOverError
        return {one.spec.name: one.actor for one in list(self._launched)}

    def names(self) -> list[str]:
        """Return the names of those that owe no answer."""
        self._late = _unanswered(self._late, 0.0)
        return [name for name in self._actors() if name not in self._late]

    def ask(self, requests: Mapping[str, object], timeout_s: float) -> dict[str, Any]:
        """Send each its request, and return the answers that come in time."""
        calls = {name: actor.ask.remote(requests[name]) for name, actor in self._actors().items() if name in requests}
        self._late |= _unanswered(calls, timeout_s)
        answers = {}
        for name, call in calls.items():
            if name not in self._late and (answer := _answer(call)) is not None:
                answers[name] = answer
        return answers

    def wait(self) -> None:
        """Wait until a participant lacks rows, or for `WAIT_S`."""
        time.sleep(SHORTEST_WAIT_S)
        self._waits = _unanswered(self._waits, 0.0)
        for name, actor in self._actors().items():
            if name not in self._waits:
                self._waits[name] = actor.ask.remote(StatusRequest(WAIT_S))
        ready = ray.wait(list(self._waits.values()), timeout=WAIT_S)[0] if self._waits else []
        if not ready or _answer(ready[0]) is None:  # one that is dead, or has not begun, answers at once
            time.sleep(10 * SHORTEST_WAIT_S)

    def now(self) -> float:
        """Return the monotonic time."""
        return time.monotonic()


def _unanswered(calls: Mapping[str, Any], timeout_s: float) -> dict[str, Any]:
    late = ray.wait(list(calls.values()), num_returns=len(calls), timeout=timeout_s)[1] if calls else []
    return {name: call for name, call in calls.items() if call in late}


def _answer(call: Any) -> Any:
    """Return None if the participant has died. Its own errors are bugs, and are raised."""
    try:
        return ray.get(call)
    except ray.exceptions.RayTaskError:
        raise
    except ray.exceptions.RayError:
        return None


class _ThreadOutput(io.TextIOBase):
    """Standard output is a log file while a run lasts. This shows the user what one thread prints."""

    def __init__(self, thread: threading.Thread, show: Callable[[str], None]) -> None:
        super().__init__()
        self._thread = thread
        self._show = show
        self._others = sys.stdout
        self._begun = ""

    def write(self, text: str) -> int:
        if threading.current_thread() is not self._thread:
            return self._others.write(text)
        *lines, self._begun = (self._begun + text).split("\n")
        for line in lines:
            self._show(line)
        return len(text)

    def fileno(self) -> int:
        return self._others.fileno()


class LiveSourceRunner(Feature):
    """Feeds the participants, and stops the run when its source has ended, has failed or takes too long."""

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._news: queue.Queue[RunEvent | str] = queue.Queue(MAX_NEWS)
        self._participants = RayParticipants(context.participants)
        self._feeder = Feeder(context.config, self._participants, self._report)
        self._thread = threading.Thread(target=self._feed, name="live source", daemon=True)
        self._told_step = -1

    def opened(self) -> contextlib.AbstractContextManager[object]:
        """Show what the source prints."""
        return contextlib.redirect_stdout(cast(IO[str], _ThreadOutput(self._thread, self._news.put)))

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Start the thread. It outlasts a restart of the participants, and so do the source and its rows."""
        if self._thread.ident is None:
            self._thread.start()

    def _feed(self) -> None:
        feeder = self._feeder
        try:
            while not feeder.stop_reason:
                self._participants.wait()
                feeder.poll()
        except RunOverError:
            pass
        except Exception as error:  # a bug, or Ray has ended. Either way, no step would get its rows.
            if not self._participants.is_closed:
                feeder.fail(SourceError(f"The rows cannot be handed over: {reason(error)}", traceback.format_exc()))
        finally:
            feeder.close()

    def commit(self, record: CommitRecord) -> None:
        """Show what the source has printed near the steps that it is about."""
        self._tell_news()

    def status(self, status: MeshStatus) -> None:
        """Pass on the source's news, and stop the run if the source gives no more rows."""
        self._tell_news()
        self._check_time()
        if why := self._feeder.stop_reason:  # again each time, since a participant that restarts forgets it
            for actor in self.context.actors():
                actor.stop.remote(why)

    def _report(self, event: RunEvent) -> None:
        """Only the main thread may use the telemetry."""
        if threading.current_thread() is self._thread:
            self._news.put(event)
        else:
            self.context.telemetry.report(event)

    def _tell_news(self) -> None:
        while not self._news.empty():
            news = self._news.get()
            if isinstance(news, str):
                self.context.notify(news)
            else:
                self.context.telemetry.report(news)

    def _check_time(self) -> None:
        asked = self._feeder.asked
        if asked is None or self._feeder.stop_reason:
            return
        step, since = asked
        data = self.context.config.data
        waited_s = time.monotonic() - since
        if waited_s > data.round_timeout_s:
            frame = sys._current_frames().get(self._thread.ident or 0)
            stack = "".join(own_frames(traceback.extract_stack(frame)).format()) if frame else ""
            limit = f"data.round_timeout_s={data.round_timeout_s:g}"
            late = f"The source {data.part_name!r} has given no rows for step {step + 1} within {limit}."
            self._feeder.fail(SourceError(late, f"The source was here:\n{stack}"))
        elif waited_s > TELL_AFTER_S and self._told_step != step:
            self._told_step = step
            self.context.notify(f"Step {step + 1} waits for the rows of the source {data.part_name!r}.")

    def outcome_of_stop(self) -> str:
        """A run has finished with the last round of its source. Raises RunFailedError if that has failed."""
        self._tell_news()
        if (error := self._feeder.error) is not None:
            raise RunFailedError(str(error))
        return "finished" if self._feeder.has_ended else ""

    def close(self) -> None:
        """End the thread, unless the source keeps it busy."""
        self._participants.is_closed = True
        if self._thread.is_alive():
            self._thread.join(CLOSE_S)
        self._tell_news()
