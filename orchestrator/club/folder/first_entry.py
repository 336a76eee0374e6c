"""Reads a club that has no log yet, and derives the log's first entry from its files.

That is a club in its first minute, which has only the notice of its founding, or a club that was founded before there
were logs; `club/migrations/` reads the files that only such a club has.
Members with the same files derive the same entry, so their signatures add up.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from actors.participant.storage.state_dir import NOTICE
from actors.sealing.stored_proofs import StoredProof, view_prefix
from actors.steps.shared.held_layers import group_of
from checkpoint import mailbox
from checkpoint.format.holdings import Holdings
from checkpoint.sealing.admissions import Admissions, spans_of
from checkpoint.sealing.format.charter import Seat, chain_rank, followed
from checkpoint.sealing.migrations.charters import signed_charters
from checkpoint.storage.holding_marks import from_marks, stored_marks
from checkpoint.storage.store import Store
from orchestrator.club.folder.settings import as_noticed
from orchestrator.club.folder.stored_state import is_bound
from orchestrator.club.formats.charters import trustee_name
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log import changes as log
from orchestrator.club.log.changes import Intention, Model
from orchestrator.club.log.state import ClubState
from orchestrator.club.migrations.contributions import contributed_files
from orchestrator.club.migrations.seats import approved_machines, unlisted_founders, within_share
from orchestrator.config.run_config import RunConfig
from orchestrator.trustees.members import FURTHER_MACHINE
from orchestrator.trustees.stored_runs import StoredRuns
from sharding.plan.layer_shares import LayerShares


def voted_machines(store: Store, run_id: str) -> dict[str, tuple[str, str]]:
    """Return the name and the person of each machine that has voted in one of a club's runs. Raises StoreError."""
    runs = StoredRuns(store).named(run_id)
    found: dict[str, tuple[str, str]] = {}
    for data in mailbox.contents(store, mailbox.run_folder(run_id), view_prefix(0)[:5]):
        with contextlib.suppress(ValueError):  # any member may have put it there
            proven = StoredProof.parse(data).proven
            members = [one for one in proven.decision.members if one.peer_id not in found]
            if members and any(run.proves(proven) for run in runs):
                found |= {one.peer_id: (one.name, group_of(proven.decision, one.peer_id)) for one in members}
    return found


class EarlierClub:
    """One member's files. All methods raise ValueError and OSError.

    Args:
        folder: the member's.
        notice: the stored one, of format 1 and with founders.
        store: of the club.
    """

    def __init__(self, folder: Path, notice: Notice, store: Store) -> None:
        self._folder = folder
        self._notice = notice
        self._store = store
        self._signed = signed_charters(store, notice.run_id)
        self.charters = followed(notice.charters, self._signed)

    @cached_property
    def state(self) -> ClubState:
        """The club before its first entry. The seats are still those of its charter."""
        notice = self._notice
        versions = tuple(one.without_contributions for one in notice.versions)
        text = (self._folder / NOTICE).read_text()
        files = contributed_files(self._folder, notice, self._store, self.charters[-1])
        return ClubState(
            0, text, versions, notice.answering, self._model(), files, (), self._has_outsiders(), self.charters
        )

    def first_entry(self) -> Intention | None:
        """Return what this member would sign; None until it has the records of a run, or is bound to its founding."""
        state = self.state
        if not state.model.shares:
            return None
        gone = {one.key: one for charter in self.charters for one in charter.seats if not state.charter.seat(one.key)}
        seats = tuple(one for one in self._seats() if one.key not in gone)
        removed = tuple(sorted(gone.values()))
        found = log.Found(
            state.run, state.charter.digest, seats, removed, state.model, state.files, state.is_ordered_by_host
        )
        return Intention((found,), after=0)

    def _has_outsiders(self) -> bool:
        """Whether too few of the first trustees are members. A config may name the keys of other people."""
        first = self.charters[0]
        names = [*(one.name for one in first.seats), *(one.name for one in self._notice.founders)]
        names += unlisted_founders(first, lambda: (name for name, _ in self._machines.values()))
        people = {one.lower() for name in names for one in (name, FURTHER_MACHINE.sub("", name))}
        members = [one for one in first.trustees if trustee_name([first], one).lower() in people]
        return len(members) < first.quorum and not chain_rank(self.charters)[1]

    @cached_property
    def _machines(self) -> dict[str, tuple[str, str]]:
        return voted_machines(self._store, self._notice.run_id)

    def _model(self) -> Model:
        owners = {charter.owner for charter in self.charters}
        runs = [one for one in StoredRuns(self._store).named(self._notice.run_id) if str(one.owner) in owners]
        own = [one for one in runs if one.checkpoint.first_timeline == self._notice.first_timeline]
        if not own and is_bound(self._folder, self._notice):
            config = as_noticed(RunConfig(), self._notice)
            return Model.of(LayerShares.of(config.model, config.layout))
        return Model.of(max(own or runs, key=lambda one: one.checkpoint.first_timeline).model) if runs else Model()

    @cached_property
    def _admissions(self) -> Admissions:
        return approved_machines(self._store, self.charters)

    def _seats(self) -> list[Seat]:
        """Return those of the charter, and of the machines that approvals or the host have admitted since."""
        charter = self.charters[-1]
        model = self.state.model.layer_shares
        held = Holdings(from_marks(stored_marks(self._store)))
        seats = {one.key: one for one in charter.seats}
        for key, (name, person) in self._machines.items():
            seat = seats.get(key) or Seat(name, person, key, ())
            layers = seat.layers | (self._admissions.layers(key) if charter.admission == "trustees" else held.of(key))
            if layers := within_share(layers, held.of(key), model):
                seats[key] = replace(seat, spans=spans_of(layers))
        return sorted(seats.values())
