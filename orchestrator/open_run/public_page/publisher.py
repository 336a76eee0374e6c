"""The output of a driver that writes the public page, in a thread, so that no store can delay or stop the run."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import fields, replace
from pathlib import Path
from urllib.parse import urlsplit

from actors.interface.status import ContributorStatus, Event, MeshStatus, RunPhase
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.contributors import MachineName, public_name
from actors.steps.shared.suspensions import suspensions_in
from actors.transport.security.identity import Owner, authority_id
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.installation.install_line import install_command
from orchestrator.environment.output.evaluations import Figure
from orchestrator.environment.output.shareable import shareable
from orchestrator.open_run.public_page.costs import joining_costs
from orchestrator.open_run.public_page.curves import MAX_FIGURES
from orchestrator.open_run.public_page.folder import PageFolder, file_url, readers_url
from orchestrator.open_run.public_page.offered_wheel import NO_INSTALL, OWN_CODE, offered_wheel
from orchestrator.open_run.public_page.own_wheel import Wheel
from orchestrator.open_run.public_page.run_state import RunState, problems_of
from orchestrator.open_run.public_page.summary import About, Joining, Stage, Summary
from orchestrator.open_run.public_page.writer import PageWriter
from orchestrator.telemetry.format.states import ABSENT
from orchestrator.telemetry.format.text import layers
from orchestrator.telemetry.incidents.evaluations import Evaluated
from orchestrator.telemetry.incidents.incident import Incident
from sharding.plan.partition import partition
from sharding.plan.presets import parameter_count

log = logging.getLogger("tessera.page")
FIRST_INTERVAL_S = 5.0
INTERVAL_S = 15.0
"""The time between two versions of the page doubles from the first one up to this."""
MAX_SHARE = 0.05
"""The part of a core that the thread may take. With more work, it waits longer."""
MAX_INTERVAL_S = 25.0
"""The longest such wait. It leaves time to write a version before readers are told that there is no news."""
LOOK_S = 1.0
"""How often the thread looks for a change of the state."""
STUCK_S = 300.0
"""The owner is told when no attempt has ended for this long."""
CLOSE_S = 20.0
"""How long the end of a run waits for the last version."""


def public_install_command(source: str) -> str:
    """Return the command for `public.install`; empty without one. Raises ConfigError."""
    if source in (NO_INSTALL, OWN_CODE):
        return ""
    try:
        if source and (urlsplit(source).scheme.removeprefix("git+") != "https" or "@" in urlsplit(source).netloc):
            raise ValueError("everybody sees it, so it must be an https:// URL without credentials")
        return source and install_command(source)
    except ValueError as error:
        raise ConfigError(f"public.install: {error}.") from None


class PagePublisher:
    """A `Sink`. It takes decisions from the ledger on the disk, and only the present state from the driver.

    Args:
        config: of the run.
        report: its report folder.
        owner: the key of its owner.
        door: returns the length of the queue, and the open line.
        on_problem: is told, within `status` and `close`, why the page cannot be written; once for each outage.
        bottleneck: returns the report's sentence on it. Only `status` calls it, since the report is the driver's.
    """

    def __init__(
        self,
        config: RunConfig,
        report: Path,
        owner: Owner,
        door: Callable[[], tuple[int, str]],
        on_problem: Callable[[str], None],
        bottleneck: Callable[[], str] = str,
    ) -> None:
        self._config = config
        self._report = report
        self._owner = owner
        self._door = door
        self._on_problem = on_problem
        self._find_bottleneck = bottleneck
        self._bottleneck = ""
        self._writer: PageWriter | None = None
        self._terms: Joining | None = None
        self._wheel: Wheel | None = None
        self._url = ""
        self._state = RunState()
        self._figures: deque[Figure] = deque(maxlen=MAX_FIGURES)
        self.run_continues = False
        """Whether other sites go on. The page then has no outcome, and soon says that there is no news."""
        self.is_cut_short = False
        """Whether the driver ends while the participants still stop. The page then lacks their last steps."""
        self._outcome = ""
        self._problem = ""
        self._is_told = False
        self._answered_at = time.monotonic()
        self._closing = threading.Event()
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._work, name="tessera-page", daemon=True)
        self._thread.start()

    def phase(self, text: str) -> None:
        """Show nothing."""

    def commit(self, record: CommitRecord) -> None:
        """Take nothing: the ledger has it with its signatures."""

    def incident(self, incident: Incident) -> None:
        """Show nothing: incidents name machines and addresses."""

    def event(self, event: Event) -> None:
        """Take pauses, a stop, and the figures of a scheduled evaluation."""
        self._state.take_event(time.monotonic(), event)
        if self._state.is_stopping:
            self._wake.set()
        if event.name == Evaluated.__name__:
            self._figures.extend(Figure(**one) for one in event.data["figures"])

    def status(self, status: MeshStatus) -> None:
        """Take the members, and tell of a new outage."""
        self._state.take_status(time.monotonic(), status)
        self._bottleneck = self._find_bottleneck()
        is_stuck = time.monotonic() > self._answered_at + STUCK_S
        problem = "its store does not answer" if is_stuck else self._problem
        if problem and not self._is_told:
            self._on_problem(problem)
        self._is_told = bool(problem)

    def stopping(self) -> None:
        """Let the page say "stopping" now: a driver that is told to stop may be killed before it can `close`."""
        self._state.is_stopping = True
        self._wake.set()

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Write the last version, for CLOSE_S seconds at most."""
        if self.run_continues:
            self._state.is_stopping = False
        elif outcome and not self.is_cut_short:
            self._outcome = "finished" if outcome == "finished" else "stopped"
        self._closing.set()
        self._wake.set()
        self._thread.join(CLOSE_S)
        if problem := "its store is too slow" if self._thread.is_alive() else self._problem:
            self._on_problem(problem)

    def _work(self) -> None:
        interval_s = FIRST_INTERVAL_S
        while not self._closing.is_set():
            began = time.thread_time()
            shown = self._shown()
            self._publish(is_last=False)
            self._answered_at = time.monotonic()
            wait_s = max(interval_s, min((time.thread_time() - began) / MAX_SHARE, MAX_INTERVAL_S))
            due_at = self._answered_at + (FIRST_INTERVAL_S if self._writer is None else wait_s)
            while time.monotonic() < due_at and self._shown() == shown and not self._closing.is_set():
                self._wake.wait(LOOK_S)
                self._wake.clear()
            interval_s = min(2 * interval_s, INTERVAL_S)
        self._publish(is_last=True)

    def _shown(self) -> tuple[str, str]:
        """Return what the page shows at once when it changes: the state and the line."""
        return self._state.at(time.monotonic())[0], self._door()[1]

    def _publish(self, *, is_last: bool) -> None:
        config = self._config
        figures = list(self._figures.copy())
        try:
            if self._writer is None:
                folder = PageFolder(config.public.page)
                self._writer = PageWriter(folder, self._report, config.run_id, self._owner, config.steering)
                self._prepare(folder)
            self._writer.publish(self._now(), figures, is_last=is_last)
        except Exception as error:  # the page never stops a run
            log.debug("The public page cannot be written", exc_info=True)
            self._writer = None
            self._problem = f"{shareable(config.public.page)}: {str(error).rstrip('.') or type(error).__name__}"
        else:
            self._problem = self._writer.warning
            for _ in figures:
                self._figures.popleft()

    def _prepare(self, folder: PageFolder) -> None:
        """Find what newcomers need, and put the wheel beside the page. A store that has failed may have lost it."""
        public = self._config.public
        if self._terms is None:
            self._url = readers_url(public.page, public.url)
            self._wheel = offered_wheel(public.install)
            self._terms = _terms(self._config, self._url, self._wheel)
        if self._wheel is not None:
            folder.write(self._wheel.path, self._wheel.content)

    def _now(self) -> Summary:
        """Return the part of the page that no record has."""
        assert self._terms is not None
        config = self._config
        status = self._state.status
        state, reason = (self._outcome, "") if self._outcome else self._state.at(time.monotonic())
        queue, line = (0, "") if state == "finished" else self._door()
        here = None if state == "stopped" else status
        return Summary(
            run_id=config.run_id,
            owner=authority_id(self._owner.ca_pem),
            updated=round(time.time(), 3),
            state=state,
            parameters=parameter_count(config.model),
            total_steps=(status.total_steps if status else 0) or config.steering.total_steps,
            stages=_stages(config, here),
            online=_online(here) if here and state != "finished" else {},
            joining=replace(self._terms, line=line, queue=0 if state == "stopped" else queue),
            about=About(**{text.name: getattr(config.public, text.name) for text in fields(About)}),
            url=self._url,
            reason=reason,
            problems=problems_of(config, here) if here else [],
            bottleneck=self._bottleneck if state == "training" else "",
            checkpoint=here.checkpoint[1] if here and here.checkpoint else None,
        )


def _terms(config: RunConfig, url: str, wheel: Wheel | None) -> Joining:
    public = config.public
    costs = joining_costs(config)
    install = public_install_command(public.install)
    if wheel is not None and url:
        install = install_command(file_url(url, wheel.path))
    return Joining(
        install=install,
        memory_gib=costs.card_gib,
        min_tflops=public.min_tflops,
        min_up_mbps=public.min_up_mbps,
        needs_account=bool(public.accounts),
        main_memory_gib=costs.memory_gib,
        disk_gb=costs.disk_gb,
        disk_gb_per_day=costs.disk_gb_per_day,
        gb_per_day=costs.gb_per_day,
        assumed_up_mbps=costs.up_mbps,
        wheel="" if wheel is None else wheel.path,
    )


def _present_contributors(status: MeshStatus) -> list[ContributorStatus]:
    """A machine that is gone stays a member until a decision removes it. A finished run shows who has finished it."""
    gone = ("dead",) if status.phase == RunPhase.FINISHED else ABSENT
    absent = {one.name for one in status.participants if one.state in gone}
    return [one for one in status.contributors if not (one.is_convicted or one.name in absent)]


def _online(status: MeshStatus) -> dict[str, int]:
    suspended = suspensions_in(status.latest)
    working = (one for one in _present_contributors(status) if one.is_member and one.name not in suspended)
    return dict(Counter(one.account for one in working))


def _stages(config: RunConfig, status: MeshStatus | None) -> list[Stage]:
    layout = config.layout
    contributors = status.contributors if status else ()
    names = {one.name for one in contributors}
    founders = Counter(
        one.stage
        for one in (status.participants if status else ())
        if one.state in ("active", "draining") and one.name not in names and MachineName.parse(one.name) is None
    )
    guests = Counter((one.stage, one.is_member) for one in (_present_contributors(status) if status else ()))
    suspensions = suspensions_in(status.latest) if status and contributors else {}
    notices: dict[int, list[str]] = {}
    for machine in contributors:
        if suspension := suspensions.get(machine.name):
            notice = f"A machine of {public_name(machine.name)} {suspension.text}."
            notices.setdefault(machine.stage, []).append(notice)
    return [
        Stage(
            layers(one.first_layer, one.last_layer, one.embedding, one.head),
            one.index in layout.reserved,
            founders[one.index],
            guests[one.index, True],
            guests[one.index, False],
            tuple(notices.get(one.index, ())),
        )
        for one in partition(config.model, layout.stages, layout.layers_per_stage)
    ]
