"""A club as other commands find it on a member's machine, whether or not its command is running."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from actors.club.decision_archive import pages_among, publish
from actors.interface.serve_config import ServeConfig
from actors.participant.storage.state_dir import KEPT, NOTICE, joined_folders
from checkpoint.format.errors import CheckpointError
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.audit.verification.progress import Shown, not_shown
from orchestrator.club.folder.first_entry import EarlierClub
from orchestrator.club.folder.host_record import is_stray
from orchestrator.club.folder.missed_records import MissedDecisions, SharedTallies, begun_genesis, files_by_run
from orchestrator.club.folder.version_results import checkpoint_of, with_losses
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Version, version_of
from orchestrator.club.log.head import FILE as HEAD
from orchestrator.club.log.head import current_notice, stored_head
from orchestrator.club.log.rules import changed
from orchestrator.club.log.state import ClubState
from orchestrator.config.run_config import ConfigError
from orchestrator.inference.gateway.choices import Choice
from orchestrator.ledger.ledger_file import NAME, Ledger, LedgerFile
from orchestrator.telemetry.records.genesis import RunIdentity
from orchestrator.telemetry.report_folders import REBUILT
from orchestrator.tickets.guest_store import RESUME, URL
from orchestrator.trustees.stored_runs import StoredRuns


@dataclass(frozen=True)
class ClubFolder:
    """This machine's place in one club. Its methods raise ValueError and OSError."""

    folder: Path
    notice: Notice

    @staticmethod
    def at(folder: Path) -> ClubFolder | None:
        """Return the club of a member's folder; None until it has heard of a run. Raises ConfigError."""
        if not _changed_at(folder):
            return None
        notice = current_notice(folder, (folder / folder.name / "ca.pem").read_bytes())
        return None if notice is None else ClubFolder(folder, notice)

    @staticmethod
    def all(run_id: str = "") -> list[ClubFolder]:
        """Return those of a club, or of all clubs for an empty id, the one that has changed last first.

        An id such as `club/Ada` also names the member.
        """
        folders = sorted(joined_folders(run_id), key=lambda one: (not is_stray(one), _changed_at(one)), reverse=True)
        return list(filter(None, map(ClubFolder.at, folders)))

    @staticmethod
    def find(run_id: str = "") -> ClubFolder | None:
        """Return that of a club, or for an empty id of the club that has changed last.

        Raises ConfigError if this machine is in several clubs of that name.
        """
        found = ClubFolder.all(run_id)
        alike = [one for one in found if one.notice.run_id == found[0].notice.run_id]
        if len({one.notice.charters[0].digest for one in alike if one.notice.charters}) > 1:
            *others, last = sorted(one.name for one in alike)
            raise ConfigError(
                f"This machine is in several clubs called {alike[0].notice.run_id}. Name one as {', '.join(others)} "
                f"or {last}, with --club where the command has that option."
            )
        return next(iter(found), None)

    @property
    def name(self) -> str:
        """By which `find` returns this one, whatever other clubs the machine is in."""
        return f"{self.notice.run_id}/{self.folder.name}"

    def state(self) -> ClubState:
        """Return the newest state that this machine knows. Before the log has begun, that is its first entry to be."""
        if (head := stored_head(self.folder)) is not None:
            return head.state
        if not self.notice.charters:
            raise ConfigError(f"{self.notice.run_id} has no trustees yet: its host still gathers its founders.")
        earlier = EarlierClub(self.folder, self.notice, Store.open(self.url))
        first = earlier.first_entry()
        return earlier.state if first is None else changed(earlier.state, first)

    @cached_property
    def url(self) -> str:
        """Where this machine finds the club's checkpoints."""
        settings = self.notice.settings
        if settings.get("checkpoint.keepers"):
            return str(self.folder / KEPT)
        self.notice.s3.adopt()
        return str(settings.get(URL) or settings.get(RESUME) or self.folder / KEPT)

    def versions(self) -> list[Version]:
        """Return all, with the losses that the host has not known when she wrote the notice."""
        runs = StoredRuns(Store.open(self.url))
        head = stored_head(self.folder)
        found: list[Version] = []
        for version in map(head.state.with_sources, self.notice.versions) if head else self.notice.versions:
            if version.is_usable and version.loss is None:
                with contextlib.suppress(CheckpointError):  # it has not been copied to this machine yet
                    manifest = load_manifest(runs.store, checkpoint_of(version))
                    version = with_losses(version, manifest, runs, version_of(found, version.parent))
            found.append(version)
        return found

    def version(self, number: int) -> Version:
        """Return a version that the club has begun. Raises ConfigError."""
        version = version_of(self.notice.versions, number)
        if version is None:
            raise ConfigError(f"{self.notice.run_id} has no version {number}. `tessera versions` lists them.")
        return version

    def choices(self) -> dict[int, Choice]:
        """Return the versions with which the stages can answer now, by their numbers."""
        held = ServeConfig(versions=self.notice.settings.get("serve.versions", [])).numbered_versions
        return {number: Choice(one.version) for number, one in held.items()} | {self.notice.answering: Choice()}

    def checkpoint(self, number: int) -> str:
        """Return the place of a finished version's checkpoint. Raises ConfigError."""
        version = self.version(number)
        if not version.is_usable:
            raise ConfigError(f"Version {number} of {self.notice.run_id} is not finished: it is {version.state}.")
        return f"{self.url}/{version.checkpoint}"

    def records(self, shown: Shown = not_shown) -> dict[int, Path]:
        """Complete a ledger for each run from the store, and return their folders by the runs' first timelines.

        So a member has everybody's credit also if she has missed a whole version, or has lost her reports.
        """
        store = Store.open(self.url)
        publish(self.folder / self.folder.name, store)
        folders = {}
        owners = {one.owner for one in self.notice.charters}
        runs = defaultdict(list)
        for run in StoredRuns(store).named(self.notice.run_id):
            if str(run.owner) in owners:
                runs[run.genesis.config_hash].append(run)
        files = files_by_run(store)
        for config_hash, proposed in runs.items():
            listed = files.get(config_hash, [])
            if not pages_among(listed, config_hash):  # its start has failed
                continue
            genesis = begun_genesis(store, [one.genesis for one in proposed])
            folder = folders[proposed[-1].checkpoint.first_timeline] = self.folder / REBUILT / config_hash
            if not (folder / NAME).exists() or Ledger(folder, is_own=True).genesis.view != genesis.view:
                folder.mkdir(parents=True, exist_ok=True)
                with closing(LedgerFile(folder)) as file:
                    file.begin(genesis)
            with closing(MissedDecisions(folder, store, shown)) as missed:
                missed.fetch(newest=True, listed=listed)
            SharedTallies(folder, store, RunIdentity.of(genesis)).fetch(again=False, listed=listed)
        return folders

    def training_records(self, number: int, shown: Shown = not_shown) -> Path:
        """Return the folder of `records` that has the training run of a version. Raises ConfigError."""
        version = self.version(number)
        folders = self.records(shown)
        last = checkpoint_of(version).timeline if version.checkpoint else version.first_timeline
        own = [timeline for timeline in folders if version.first_timeline <= timeline <= last]
        if not own:
            raise ConfigError(f"This machine has no records of version {number} yet. It gets them while it takes part.")
        return folders[max(own)]


def _changed_at(folder: Path) -> float:
    return max((path.stat().st_mtime for name in (NOTICE, HEAD) if (path := folder / name).exists()), default=0.0)


def club_named(run_id: str) -> ClubFolder:
    """Return this machine's club of this name, or its newest one. Raises ConfigError."""
    club = ClubFolder.find(run_id)
    if club is None:
        what = f"no club called {run_id}" if run_id else "no club"
        raise ConfigError(f"This machine is in {what}, and only a club has versions. `tessera host` starts one.")
    return club


def versions_json(run_id: str) -> list[dict[str, Any]]:
    """Return what `tessera versions --json` prints. Raises ValueError, OSError."""
    club = club_named(run_id)
    return [asdict(one) | {"answers": one.number == club.notice.answering} for one in club.versions()]


def checkpoint_place(place: str, version: int, commit: int | None) -> str:
    """Return where the checkpoint is that a user means. The name of a club means the version that answers.

    In a club that does not serve after its training, no later version ever answers, so its name means the newest
    checkpoint, as it does during the first training.

    Raises ValueError, OSError.
    """
    if version and commit is not None:
        raise ConfigError("--version and --commit both choose a checkpoint. Leave one of them out.")
    if version:
        return club_named(place).checkpoint(version)
    club = ClubFolder.find(place) if place and commit is None and not Path(place).exists() else None
    if club is None or not club.notice.answering:
        return place
    only_trains = club.notice.in_training is not None and not club.notice.settings.get("serve.after_training", True)
    return place if only_trains else club.checkpoint(club.notice.answering)
