"""A person's machine: its state directory, the commands that run on it, and her backups."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from actors.participant.runtime import ParticipantRuntime
from actors.participant.storage.state_dir import KEPT, NOTICE
from checkpoint.storage.store import Store
from orchestrator.club.backup import write_backup
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.head import stored_head
from orchestrator.club.log.state import ClubState
from orchestrator.club.network.lobby import LobbyPort
from orchestrator.run.local.shared_home import Place
from orchestrator.testing.home import Home
from tests.worlds.life.program import Program

CLUB = "club"
STATE = "XDG_STATE_HOME"


@dataclass(eq=False)
class Machine:
    """It has the name of its person."""

    name: str
    disk: Path
    command: Callable[[], object] = lambda: None
    """What its person types, again and again."""
    programs: list[Program] = field(default_factory=list)
    home: Home | None = None
    """Its participant, once it has had one."""
    further_homes: list[Home] = field(default_factory=list, kw_only=True)
    """The participants of its further stages in its last run."""
    nodes: int = field(default=1, kw_only=True)
    """The nodes of its job, if its one command has them all."""
    meets_since: float | None = field(default=None, kw_only=True)
    """The time since which its waiting command answers at the relay."""
    relays: tuple[str, ...] = field(default=(), kw_only=True)
    """Those at which its waiting command or its lobby has answered last."""
    job_ends_at: float = field(default=math.inf, kw_only=True)
    """The world's time at which its job reaches its limit."""
    lobby: LobbyPort | None = None
    peer: str = ""
    """The id of its key, once it has one."""
    has_open_port: bool = field(default=True, kw_only=True)
    """Whether other commands can call it. Participants reach it nevertheless, by hole punching."""
    has_symmetric_router: bool = field(default=False, kw_only=True)
    """Then no hole can be punched, and without an open port its participant needs a relay to the others without one."""
    clock_off_s: float = field(default=0.0, kw_only=True)
    """How far its clocks are ahead of the world's."""
    has_scheduler: bool = field(default=False, kw_only=True)
    """Then a job starts its commands, and no person repeats them."""
    job: Place | None = field(default=None, kw_only=True)
    """The attempt of that job which has started last."""
    off_until: float = 0.0
    sleeps_until: float = 0.0
    backups: list[Path] = field(default_factory=list)
    """The oldest first. They are not on its disk."""
    refusal: str = ""
    """The sentence with which one of its commands has failed last."""
    _notice: tuple[bytes, Notice | None] | None = None

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Let the product take this machine's state directory for the user's while the block lasts."""
        before = os.environ[STATE]
        os.environ[STATE] = str(self.disk)
        try:
            yield
        finally:
            os.environ[STATE] = before

    @cached_property
    def folder(self) -> Path:
        """Its folder of the club."""
        return self.disk / "tessera" / "joined" / CLUB / self.name

    @property
    def store(self) -> Store:
        """The checkpoints that it keeps."""
        return Store.open(str(self.folder / KEPT))

    @property
    def runtime(self) -> ParticipantRuntime | None:
        """Its participant, if that runs now."""
        return self.home.runtime if self.home is not None and self.home.up else None

    @property
    def notice(self) -> Notice | None:
        """That of the run that the club is in, as far as this machine knows."""
        if (head := stored_head(self.folder)) is not None:
            return head.state.notice
        if not (self.folder / NOTICE).exists():
            return None
        signed = (self.folder / NOTICE).read_bytes()
        if self._notice is None or self._notice[0] != signed:
            club = ClubFolder.at(self.folder)
            self._notice = signed, club.notice if club else None
        return self._notice[1]

    @property
    def state(self) -> ClubState | None:
        """The newest one of the log that it has."""
        head = stored_head(self.folder)
        return head.state if head else None

    def back_up(self, *, keys_only: bool = False) -> None:
        """Do what `tessera backup` does."""
        path = self.disk.with_name(f"{self.name}-{len(list(self.disk.parent.glob('*.backup')))}.backup")
        with self.in_use():
            write_backup(path, keys_only=keys_only)
        self.backups.append(path)
