"""A contributor's waits at the doors of an open run: for its terms, and for a ticket."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Literal

from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.files import write_atomic
from orchestrator.open_run.admission.client import DoorClient, NoDoorError
from orchestrator.open_run.admission.door import ask_again_s
from orchestrator.open_run.admission.messages import ENDED, Answer, Terms
from orchestrator.open_run.contributor.display import Standing
from orchestrator.telemetry.format.text import duration
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.clock import Clock

RETRY_S = 10.0
"""The seconds between two requests while no door answers."""
MAX_SILENCE_S = 14 * 86400.0
PAGE_S = 600.0
"""The seconds between two looks at the run's page while no door answers. A finished run has no door."""
LOW_RATES = 4
MEASUREMENTS = 24
"""An uplink is too slow after `LOW_RATES`. Without any rate it counts as enough: others could keep a door busy."""
MEASURE_AGAIN_S = 600.0
"""The seconds between two measurements of an uplink for which a door keeps the machine waiting."""
LAST_DOOR = "door"
"""The file that names the door in whose queue this machine stands."""
MAX_TEXT = 500


class RunFinishedError(Exception):
    """The run has trained its last step."""


class DoorQueue:
    """Asks a run's doors, however long they are closed.

    Its waits raise RunFinishedError, ConfigError if the run refuses this machine for good, and KeyboardInterrupt.
    `has_finished` is asked with the run's page and its id while no door answers.
    """

    def __init__(
        self,
        client: DoorClient,
        waiting: Waiting,
        clock: Clock,
        has_finished: Callable[[str, str], bool] = lambda page, run_id: False,
    ) -> None:
        self._has_finished = has_finished
        self._has_heard_end = False
        self.client = client
        self._run_id = client.line.run_id
        self._waiting = waiting
        self._clock = clock
        self.dismissal = ""
        """Why the door wants this machine's seat back, by its newest answer."""
        self.down_mbps = 0.0
        """The best rate of the downlink that `uplink_mbps` has seen; 0 if no door has measured it."""
        with contextlib.suppress(OSError):
            client.door = (waiting.folder / LAST_DOOR).read_text()

    def terms(self) -> Terms:
        """Wait for the run's minimums and settings."""
        while (terms := self._ask("terms").terms) is None:
            self._waiting.wait("the run has not named its terms yet", RETRY_S)
        return terms

    def uplink_mbps(self, least: float) -> float:
        """Return the best of a few rates, since other traffic only lowers them; 0 if no door has time to measure."""
        rates: list[float] = []
        self.down_mbps = 0.0
        for attempt in range(MEASUREMENTS):
            if attempt:
                self._waiting.wait("it measures its link again", RETRY_S / 2)
                self._ask("news")
            with contextlib.suppress(NoDoorError):
                rates += filter(None, [self.client.uplink_mbps()])
                self.down_mbps = max(self.down_mbps, self.client.down_mbps)
            if min(max(rates, default=0.0), self.down_mbps or least) >= least or len(rates) >= LOW_RATES:
                break
        return max(rates, default=0.0)

    def admission(self) -> Answer:
        """Stand in the queue, and return the answer with a ticket."""
        place = 0
        reason = ""
        overdue_at = 0.0
        while not (answer := self._ask("ticket")).ticket:
            if answer.place != place:  # the estimate changes with every answer, and would fill the terminal
                place = answer.place
                reason = f"it is number {place:,} in the queue, and the wait may be about {duration(answer.wait_s)}"
                overdue_at = self._clock.monotonic() + answer.wait_s
                write_atomic(self._waiting.folder / LAST_DOOR, self.client.door)
            elif self._clock.monotonic() > overdue_at:
                reason = f"it is still number {place:,} in the queue. The run may be full until somebody leaves"
            self._waiting.wait(reason, ask_again_s(place))
        self._waiting.note("")
        return answer

    def is_resumed(self, start: str) -> bool:
        """Ask once for news, and return whether the run has another start than this one. It never waits or raises."""
        try:
            answer = self.client.ask("news")
        except NoDoorError:
            return False
        self._keep_standing(answer)
        self.dismissal = _printable(answer.dismissal)
        return answer.start not in ("", start)

    def update_standing(self) -> bool:
        """Ask once for her credit, and return whether it is up to date."""
        try:
            self._keep_standing(self.client.ask("news"))
        except NoDoorError:
            return self._has_heard_end
        return True

    def _ask(self, wants: Literal["terms", "ticket", "news"]) -> Answer:
        """Return an answer that is no refusal."""
        heard_at = self._clock.monotonic()
        page_due_at = heard_at
        measure_at = heard_at
        while True:
            try:
                answer = self.client.ask(wants)
            except NoDoorError as error:
                if self._clock.monotonic() >= page_due_at:
                    page_due_at = self._clock.monotonic() + PAGE_S
                    if self._has_finished(Standing.read(self._waiting.folder).page, self._run_id):
                        raise RunFinishedError from None
                if self._clock.monotonic() - heard_at > MAX_SILENCE_S:
                    raise ConfigError(f"Run {self._run_id} has not answered for two weeks ({error}).") from None
                self._waiting.wait(f"run {self._run_id} does not answer ({error})", RETRY_S)
                continue
            heard_at = self._clock.monotonic()
            self._keep_standing(answer)
            if answer.finished:
                raise RunFinishedError
            if answer.final:
                raise ConfigError(f"Run {self._run_id} does not take this machine: {_printable(answer.refusal)}.")
            if not answer.refusal:
                return answer
            self._waiting.wait(_printable(answer.refusal), RETRY_S)
            if answer.needed_mbps and heard_at >= measure_at:
                measure_at = heard_at + MEASURE_AGAIN_S
                with contextlib.suppress(NoDoorError):
                    self.client.uplink_mbps()

    def _keep_standing(self, answer: Answer) -> None:
        """Store what an answer says of credit and page. A door that has not counted yet takes nothing away."""
        self._has_heard_end = answer.state in ENDED
        known = Standing.read(self._waiting.folder)
        page = _printable(answer.page) or known.page
        if answer.ranked:
            standing = Standing(answer.credit, answer.rank, answer.ranked, page)
        else:
            standing = Standing(known.credit, known.rank, known.ranked, page)
        if standing != known:
            with contextlib.suppress(OSError):  # the next answer has it again
                standing.write(self._waiting.folder)


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text[:MAX_TEXT]))
