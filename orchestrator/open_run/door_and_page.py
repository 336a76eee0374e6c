"""A founding site of an open run admits strangers, and the owner's site writes the public page."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.participant.storage.state_dir import owner_folder_at
from actors.run_events.telemetry import TelemetryOutputDelayed
from actors.transport.security.identity import Owner
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.shareable import shareable
from orchestrator.open_run.admission.service import DoorService
from orchestrator.open_run.public_page.folder import PageFolder
from orchestrator.open_run.public_page.publisher import PagePublisher, public_install_command
from orchestrator.open_run.public_page.writer import PageWriter
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.participants.report import report_folder
from orchestrator.telemetry.records.genesis import Genesis


class DoorAndPage(Feature):
    """Connects a `DoorService` and a `PagePublisher` to the run. Raises ConfigError."""

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        public_install_command(context.config.public.install)
        self._door = DoorService(context.config, context.notify)
        self._publisher: PagePublisher | None = None

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Listen at the door's port."""
        with self._door.opened():
            yield
            if not INTERRUPTED.is_set():  # a job that is stopped has only seconds
                self._door.await_farewells()

    def connected(self) -> None:
        """Begin to write the page. The report files are open, so the newest ledger is that of this start."""
        context = self.context
        page = context.config.public.page
        if not page:
            return
        if not context.is_owner:
            context.notify("The site with the owner's key writes public.page, and this one does not.")
            return
        context.telemetry.add("the public page", self._open_publisher)
        context.notify(f"Public page: {shareable(page) if '://' in page else page}")

    def _open_publisher(self) -> PagePublisher:
        config = self.context.config
        owner = Owner.load(owner_folder_at(config.site, config.run_id))
        self._publisher = PagePublisher(
            config,
            self.context.folder,
            owner,
            self._queue_and_line,
            self._report_problem,
            self.context.telemetry.bottleneck,
        )
        return self._publisher

    def _queue_and_line(self) -> tuple[int, str]:
        news = self._door.news
        return news.waiting, news.line

    def _report_problem(self, problem: str) -> None:
        telemetry = self.context.telemetry
        if telemetry.has_ended:  # the display is closed
            self.context.notify(f"The public page is not up to date: {problem}.")
        telemetry.report(TelemetryOutputDelayed("the public page", problem))

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Open the queue of this start."""
        founders = [member.peer_id for member in genesis.members] if genesis else []
        self._door.begin(config, founders)
        if self._door.is_public:
            for actor in self.context.actors():
                actor.listen_in_lan.remote()

    def status(self, status: MeshStatus) -> None:
        """Let the queue move, and pass the door's bans on to the participants."""
        revocations = self._door.look(status)
        if revocations:
            for actor in self.context.actors():
                actor.revoke.remote(revocations)

    def stopping(self) -> None:
        """Let the page say so at once."""
        if self._publisher is not None:
            self._publisher.stopping()

    def cut_short(self) -> None:
        """Keep the page from presenting its figures as final."""
        if self._publisher is not None:
            self._publisher.is_cut_short = True

    def finish(self) -> None:
        """Tell those in the queue that the run is complete."""
        self._door.finish()

    def ended(self) -> None:
        """Keep the page from saying "stopped" while other sites go on."""
        if self._publisher is not None:
            self._publisher.run_continues = self.context.telemetry.run_continues


def publish_end(config: RunConfig, console: Console, state: str = "finished", checkpoint: int | None = None) -> None:
    """Let the page of a run say that it has finished or stopped, if this site has the owner's key."""
    owner_folder = owner_folder_at(config.site, config.run_id)
    if not (config.public.page and (owner_folder / "owner.key").exists()):
        return
    try:
        folder = PageFolder(config.public.page)
        writer = PageWriter(folder, report_folder(config), config.run_id, Owner.load(owner_folder), config.steering)
        writer.publish_end(state, checkpoint)
    except (OSError, ValueError) as error:
        console.print(f"The public page is not up to date: {error}")
