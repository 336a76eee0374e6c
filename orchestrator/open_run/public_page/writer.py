"""Brings a public page up to date with the ledgers of a report folder. Its work grows only with what is new.

Keeps accounts and forfeits that have stopped changing out of `state.json`, which is uploaded with every update.

Once many have changed, they move into a numbered file, which is not written again. A later file overrides an earlier
one, and `state.json` overrides all of them.
"""

from __future__ import annotations

import json
import math
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Literal

from pydantic import TypeAdapter, ValidationError

from actors.steps.consensus.proof import ProvenDecision
from actors.transport.security.identity import Owner, authority_id
from orchestrator.environment.output.evaluations import Figure
from orchestrator.ledger.ledger_tail import LedgerTail, ledgers_in
from orchestrator.open_run.migrations.page_formats import AS_FORMAT_2
from orchestrator.open_run.public_page.curves import Curves
from orchestrator.open_run.public_page.folder import INDEX, NOW, PREVIEW, STATE, SUMMARY, PageFolder
from orchestrator.open_run.public_page.html import MAX_ROWS, render_public_page
from orchestrator.open_run.public_page.preview import render_preview
from orchestrator.open_run.public_page.public_genesis import genesis_file
from orchestrator.open_run.public_page.segments import (
    ROSTER_BYTES,
    SEGMENT_BYTES,
    SegmentReader,
    SegmentWriter,
    genesis_name,
    segment_name,
    start_id,
)
from orchestrator.open_run.public_page.standings import Account, Standings
from orchestrator.open_run.public_page.summary import Records, Stage, Summary, rows_of
from orchestrator.telemetry.records.genesis import Genesis, LedgerError
from sharding.plan.steering import Steering

PREVIEW_S = 900.0
"""The time between two versions of the picture for links."""
BEHIND = "the page lacks the newest steps until the run is resumed"

MAX_RECENT = 2000
"""The most entries in `state.json`. It exceeds the members of a run, whose accounts change with every round."""


@dataclass
class AccountChanges:
    """The entries that differ from those in the earlier files."""

    accounts: dict[str, Account] = field(default_factory=dict)
    forfeits: dict[str, tuple[int, str] | None] = field(default_factory=dict)
    """`start/peer id` -> its value in `Start.forfeits`; None after a pardon."""


_CHANGES = TypeAdapter(AccountChanges)


def _accounts_name(number: int) -> str:
    """Return the file with this number. They count from 0."""
    return f"accounts/{number:05d}.json"


class AccountFiles:
    """The first `count` files of a page. Raises ValueError if one is missing or damaged, and StoreError."""

    def __init__(self, folder: PageFolder, count: int) -> None:
        self._folder = folder
        self._filed = AccountChanges()
        self.count = 0
        for number in range(count):
            self._add(_CHANGES.validate_json(folder.read(_accounts_name(number)) or b""))

    def restore(self, standings: Standings, recent: AccountChanges) -> None:
        """Add the entries of the files, and those that `save` has returned, to standings that lack them."""
        for key, account in (self._filed.accounts | recent.accounts).items():
            standings.accounts[key] = replace(account)  # a copy, since the standings change theirs in place
        starts = {start.id: start for start in standings.starts}
        for key, forfeit in (self._filed.forfeits | recent.forfeits).items():
            start_id, _, peer = key.partition("/")
            if forfeit is not None and start_id in starts:
                starts[start_id].forfeits[peer] = forfeit

    def save(self, standings: Standings) -> AccountChanges:
        """Write another file if that is due. Return the entries that no file has."""
        filed = self._filed
        forfeits: dict[str, tuple[int, str] | None] = dict.fromkeys(filed.forfeits)
        for start in standings.starts:
            forfeits.update((f"{start.id}/{peer}", forfeit) for peer, forfeit in start.forfeits.items())
        recent = AccountChanges(
            {
                key: replace(account)
                for key, account in standings.accounts.items()
                if account != filed.accounts.get(key)
            },
            {key: forfeit for key, forfeit in forfeits.items() if forfeit != filed.forfeits.get(key)},
        )
        if len(recent.accounts) + len(recent.forfeits) <= MAX_RECENT:
            return recent
        self._folder.write(_accounts_name(self.count), _CHANGES.dump_json(recent))
        self._add(recent)
        return AccountChanges()

    def _add(self, changes: AccountChanges) -> None:
        self._filed.accounts |= changes.accounts
        self._filed.forfeits |= changes.forfeits
        self.count += 1


@dataclass
class PageState:
    """The content of `state.json`."""

    run_id: str
    owner: str
    standings: Standings = field(default_factory=Standings)
    curves: Curves = field(default_factory=Curves)
    segment_bytes: int = 0
    """The part of the last segment that is counted here. The writer may have ended after it has uploaded more."""
    view: int = 0
    """The number of the view to which the last start's decisions have led."""
    format: Annotated[Literal["tessera.page-state/2"], AS_FORMAT_2] = "tessera.page-state/2"
    continued: int = 0
    """The number of segments since the last one that was begun with the whole roster."""
    account_files: int = 0
    """The number of those files. With any, `standings` is stored without accounts and forfeits."""
    recent: AccountChanges = field(default_factory=AccountChanges)
    """The accounts and forfeits that have changed since the last of those files."""


_STATE = TypeAdapter(PageState)
_SUMMARY = TypeAdapter(Summary)


class PageWriter:
    """Continues the page in a folder. Records are written first and the page last, so a reader finds all that it names.

    It raises ValueError and OSError, and must not be used after that. A new one goes on from the folder, and finds what
    that lacks in the ledgers. So nothing waits in memory while a store fails.

    Args:
        folder: of the page.
        report: the folder with the ledgers of this start and of earlier ones.
        run_id: of the run.
        owner: the key of its owner.
        steering: of the run, by which changes such as `+500` are shown as numbers.
    """

    def __init__(
        self, folder: PageFolder, report: Path, run_id: str, owner: Owner, steering: Steering | None = None
    ) -> None:
        folder.check_not_foreign()
        self._steering = steering
        self._previewed_at = -math.inf
        self._owner = owner
        key = authority_id(owner.ca_pem)
        self._folder = folder
        self._state = state = _stored_state(folder) or PageState(run_id, key)
        if (state.run_id, state.owner) != (run_id, key):
            which = "with another owner" if state.run_id == run_id else state.run_id
            raise ValueError(f"it has the page of the run {which}. Empty it, or choose another folder")
        self._standings = state.standings
        self._segment = SegmentWriter()
        self._number = 0
        """The number of that segment."""
        self._is_saved = True
        self.warning = ""
        """Why the page stays behind the run; empty if it does not."""
        folder.write(STATE, _STATE.dump_json(state))  # a store that takes nothing fails before months are read
        try:
            self._accounts = AccountFiles(folder, state.account_files)
        except ValidationError:
            raise ValueError(f"a file in its folder accounts is damaged or gone. {_REBUILD}") from None
        self._accounts.restore(self._standings, state.recent)
        self._reader = SegmentReader(self._load)
        self._read = self._reader.decisions
        if self._standings.starts and (start := self._standings.starts[-1]).segments:
            self._number = len(start.segments) - 1
            self._segment = SegmentWriter(self._stored(start.id, self._number)[: state.segment_bytes])
            # Without its last decision, each restart and each outage of the store would add a whole roster.
            if last := deque(self._read(start.id, self._number), maxlen=1):
                self._segment = SegmentWriter(bytes(self._segment.data), last[0])
        *earlier, newest = ledgers_in(report)
        self._tail = LedgerTail(newest)
        self._catch_up(earlier)

    def _catch_up(self, paths: Sequence[Path]) -> None:
        """Add what earlier starts have not published, as when the lab was killed."""
        known = {start.id for start in self._standings.starts}
        tails: list[LedgerTail] = []
        for tail in (self._tail, *map(LedgerTail, reversed(paths))):
            tail.look()
            tails.append(tail)
            if tail.genesis is not None and start_id(tail.genesis) in known:
                break
        for tail in reversed(tails[1:]):
            self._follow(tail, is_complete=True)

    def publish(self, now: Summary, figures: Sequence[Figure] = (), *, is_last: bool = False) -> None:
        """Add new decisions and these results of evaluations, and write the page with what `now` says of the run."""
        self._tail.look()
        self._follow(self._tail, is_complete=is_last)
        if figures and self._standings.branches:
            self._state.curves.add_figures(figures, self._standings)
            self._is_saved = False
        self._save()
        summary = self._completed(now)
        if not is_last:
            summary = _shortened(summary)
        self._folder.write(SUMMARY, _SUMMARY.dump_json(summary))
        self._folder.write(INDEX, render_public_page(summary).encode())
        self._folder.write(NOW, json.dumps({"state": summary.state, "updated": summary.updated}).encode())
        if is_last or summary.updated > self._previewed_at + PREVIEW_S:
            self._folder.write(PREVIEW, render_preview(summary))
            self._previewed_at = summary.updated

    def publish_end(self, state: str = "finished", checkpoint: int | None = None) -> None:
        """Write the last version of a run that has ended without a driver, with the texts of the version before.

        Args:
            state: finished or stopped.
            checkpoint: the step of its last checkpoint, if that is known.
        """
        data = self._folder.read(SUMMARY)
        if data is None:
            return
        last = _SUMMARY.validate_json(data)
        if last.state == "finished":
            return
        ended = replace(last, state=state, updated=round(time.time(), 3), checkpoint=checkpoint or last.checkpoint)
        ended = replace(ended, reason="", problems=[], bottleneck="", online={}, omitted_rows=0)
        if state == "finished":
            ended = replace(ended, joining=replace(last.joining, line="", queue=0))
        else:  # the line holds again after a resume
            stages = [Stage(stage.layers, stage.reserved) for stage in last.stages]
            ended = replace(ended, joining=replace(last.joining, queue=0), stages=stages)
        self.publish(ended, is_last=True)

    def _follow(self, tail: LedgerTail, *, is_complete: bool) -> None:
        genesis = tail.genesis
        if genesis is None or not genesis.is_known:
            return
        if (genesis.run_id, authority_id(genesis.authority.encode())) != (self._state.run_id, self._state.owner):
            return
        starts = self._standings.starts
        is_new = not starts or starts[-1].id != start_id(genesis)
        if is_new and any(start.id == start_id(genesis) for start in starts):
            return
        for proven in tail.after(0 if is_new else starts[-1].last_slot, is_complete=is_complete):
            if proven.proof.view_number != (genesis.view.number if is_new else self._state.view):
                # Readers could not tell who may sign it, and would refuse all rows.
                self.warning = "this site has missed changes of the members, so no step is added until a resume"
                return
            self.warning = ""
            if is_new:
                self._begin(genesis)
                is_new = False
            self._add(proven)

    def _begin(self, genesis: Genesis) -> None:
        self._save()
        self._folder.write(genesis_name(start_id(genesis)), genesis_file(genesis, self._owner))
        self._segment = SegmentWriter()
        self._number = 0
        self._state.continued = 0
        self._standings.begin(genesis, self._read)

    def _add(self, proven: ProvenDecision) -> None:
        if len(self._segment.data) >= SEGMENT_BYTES:
            self._next_segment()
        self._segment.add(proven)
        self._state.view = proven.decision.view_number
        self._standings.add(proven.decision, self._number, self._read)
        self._state.curves.add(proven.decision, self._standings, self._steering)
        self._is_saved = False

    def _next_segment(self) -> None:
        self._save()
        last = self._segment.last
        assert last is not None
        self._reader.note_end(self._standings.starts[-1].id, self._number, last.roster)
        self._number += 1
        if self._state.continued < last.roster.nbytes // ROSTER_BYTES:
            self._state.continued += 1
            self._segment = SegmentWriter(last=last)
        else:
            self._state.continued = 0
            self._segment = SegmentWriter()

    def _save(self) -> None:
        if self._is_saved:
            return
        data = bytes(self._segment.data)
        self._folder.write(segment_name(self._standings.starts[-1].id, self._number), data)
        self._state.segment_bytes = len(data)
        self._save_state()
        self._is_saved = True

    def _save_state(self) -> None:
        state = self._state
        recent = self._accounts.save(self._standings)
        if self._accounts.count:
            starts = [replace(start, forfeits={}) for start in self._standings.starts]
            standings = replace(self._standings, accounts={}, starts=starts)
            state = replace(state, standings=standings, account_files=self._accounts.count, recent=recent)
        self._folder.write(STATE, _STATE.dump_json(state))

    def _load(self, start: str, number: int) -> bytes:
        is_open = (start, number) == (self._standings.starts[-1].id, self._number)
        return bytes(self._segment.data) if is_open else self._stored(start, number)

    def _stored(self, start: str, number: int) -> bytes:
        if (data := self._folder.read(segment_name(start, number))) is None:
            raise LedgerError(f"its file {segment_name(start, number)} is gone. {_REBUILD}")
        return data

    def _completed(self, now: Summary) -> Summary:
        standings = self._standings
        curves = self._state.curves
        steps, tokens, seconds = (sum(one[place] for one in curves.recent) for place in range(3))
        has_pace = now.state == "training"
        return replace(
            now,
            problems=[*now.problems, BEHIND] if self.warning else now.problems,
            step=standings.commit,
            tokens=standings.tokens,
            tokens_per_s=tokens / seconds if has_pace and seconds > 0 else None,
            remaining_s=max(0, now.total_steps - standings.commit) * seconds / steps if has_pace and steps else None,
            newest_loss=curves.newest_loss,
            loss=curves.loss(standings),
            validation=curves.validation(standings),
            speed=curves.speed(standings),
            evaluations=curves.evaluations(standings),
            changes=curves.shown_changes(standings),
            leaderboard=rows_of(standings),
            missing_steps=standings.missing_steps(),
            records=[Records(one.id, len(one.segments), one.last_slot) for one in standings.starts],
        )


def _shortened(summary: Summary) -> Summary:
    """Keep the rows that the page shows, and those of accounts that compute now. All others follow from the records."""
    rows = [row for row in summary.leaderboard if row.rank <= MAX_ROWS or row.account in summary.online]
    return replace(summary, leaderboard=rows, omitted_rows=len(summary.leaderboard) - len(rows))


_REBUILD = f"Delete its {STATE}, and the page is made again from the ledgers in the report folder"


def _stored_state(folder: PageFolder) -> PageState | None:
    data = folder.read(STATE)
    try:
        return None if data is None else _STATE.validate_json(data)
    except ValueError:
        raise ValueError(f"its {STATE} is damaged, or of a newer release. {_REBUILD}") from None
