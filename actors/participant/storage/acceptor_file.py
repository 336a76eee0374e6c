"""The votes of a participant on its disk: a Paxos acceptor's promises and accepted values outlive its process.

    vote              the state, replaced with each promise and vote
    vote.stamp-...    in a hosted run: shows that the vote is no copy; see `vote_stamp.py`
    vote.views/SLOT   one of the last changes of view, written once
    vote.views/roster-DIGEST   a roster, whole or as a change of another, written once

A *roster* is a decision's table of members. A decision with a large roster is stored as its *head*, which names the
roster only by its digest, together with its details.
Each file is `| hash of the rest, 16 bytes | msgpack {format, run_id, state, ...} |`. The size limits of messages do
not apply to these files.
"""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgpack

from actors.migrations import vote_files
from actors.participant.storage.vote_stamp import VoteStamp
from actors.steps.consensus.acceptor_state import AcceptorState, Proposal
from actors.steps.consensus.decision import NO_ROSTER, Decision
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.consensus.roster import Roster, RosterChange
from actors.steps.consensus.thin_decisions import restored, thinned
from actors.steps.migrations import whole_decisions
from actors.transport.wire.errors import WireError
from actors.transport.wire.fields import Budget, Converter, converter_for
from checkpoint.storage.atomic_file import atomic_write, fsync_folder

# Versions of the files' content. They go up with every change of `AcceptorState` or `Decision`, but for `ADDED` fields
# that only a run with settings that an older Tessera refuses has.
FORMAT = 6

MAX_CHAIN = 32
"""Changes in a row, after which a roster is written whole. More save writes; fewer save files."""


@dataclass(frozen=True)
class StoredRoster:
    """The content of a roster's file: either the whole roster in `data`, or its `change` from an earlier one."""

    data: bytes = b""
    change: RosterChange | None = None


_STATE = converter_for(AcceptorState)
_CHANGE = converter_for(ProvenDecision)
_ROSTER = converter_for(StoredRoster)
_HASH_BYTES = 16


class AcceptorFileError(Exception):
    """What can be wrong with an acceptor file; the message names the file or its folder.

    AcceptorFileError
     ├── AcceptorStaleError   it cannot be replaced, and holds an older state or none
     ├── AcceptorNewerError   a later release has written it
     └── AcceptorLostError    there is a file, but its state cannot be read
    """


class AcceptorStaleError(AcceptorFileError, OSError):
    """The file cannot be replaced. What it does not hold must not be sent to other participants."""


class AcceptorLostError(AcceptorFileError):
    """There is a file, but its state cannot be read: its owner may have voted, and must not vote as the same voter."""


class AcceptorNewerError(AcceptorFileError):
    """The file needs a later release. The vote is not lost, so this one must not start and replace it."""


class AcceptorFile:
    """Reads and writes the acceptor state: one file, and a folder beside it for changes of view and rosters.

    Args:
        path: of the file.
        run_id: the state of another run is ignored.
        stamps: whether copies of the file are to be noticed.
    """

    def __init__(self, path: Path, run_id: str, *, stamps: bool = False) -> None:
        self._stamp = VoteStamp(path) if stamps else None
        self.is_copy = False
        """Whether the state that was read last is from a copied or restored file, so that it may be an old one."""
        self._path = path
        self._run_id = run_id
        self._views = path.with_name(f"{path.name}.views")
        self._written: set[str] | None = None
        """Names of the changes of view that this object has written or read; None before it has done either."""
        self._chains: dict[bytes, tuple[bytes, ...]] = {}
        """Digest of a stored roster -> its *chain*: the digests of a whole roster and of each change up to this one."""
        self._last: Roster | None = None
        """The roster that was written or read last. The next one is stored as a change of it."""

    def write(self, state: AcceptorState) -> None:
        """Replace the state; it is on disk when this returns. Raises AcceptorStaleError, and keeps the older one.

        New changes of view and rosters are written first, then the vote that refers to them. Unneeded files are deleted
        last, so a crash at any point leaves a readable state.
        """
        changes = {str(proven.decision.slot): proven for proven in state.view_changes}
        before = (self._written, set(self._chains))
        written = set(self._written or ())
        for name in [name for name in changes if name not in written]:
            with contextlib.suppress(OSError, WireError):  # then it goes into the vote's own file
                self._views.mkdir(mode=0o700, exist_ok=True)
                self._write(self._views / name, _CHANGE, changes[name])
                written.add(name)
        self._written = written
        inline_changes = tuple(proven for name, proven in changes.items() if name not in written)
        try:
            self._write(self._path, _STATE, replace(state, view_changes=inline_changes))
        except (OSError, WireError) as error:
            why = getattr(error, "strerror", None) or error
            raise AcceptorStaleError(f"{self._path.parent} cannot be written: {why}") from None
        self._written = written & changes.keys()
        large = [decision.roster.digest for decision in _decisions(state) if not decision.travels_whole()]
        needed = {digest for roster in large for digest in self._chains.get(roster, ())}
        self._chains = {digest: chain for digest, chain in self._chains.items() if digest in needed}
        # Delete the files that the new state no longer needs.
        if (self._written, needed) != before:
            kept = {*changes, *(_name(digest) for digest in needed)}
            with contextlib.suppress(OSError):  # an older change of view does no harm
                for path in self._views.iterdir():
                    if path.name not in kept:
                        path.unlink()

    def _stored(self, decision: Decision) -> Decision:
        """Return what is written in place of a decision, once its roster is on disk."""
        if decision.travels_whole():
            return decision
        roster = decision.roster
        base = self._last
        if roster.digest not in self._chains:
            chain = self._chains.get(base.digest, ()) if base is not None else ()
            if base is not None and 0 < len(chain) <= MAX_CHAIN:
                stored = StoredRoster(change=roster.change_from(base))
            else:
                stored = StoredRoster(roster.data())
                chain = ()
            self._views.mkdir(mode=0o700, exist_ok=True)
            self._write(self._views / _name(roster.digest), _ROSTER, stored)
            self._chains[roster.digest] = (*chain, roster.digest)
            self._last = roster
        return thinned(decision, details=True)

    def _write(self, path: Path, converter: Converter, value: object) -> None:
        value = _with_decisions(value, self._stored)
        plain = {"format": FORMAT, "run_id": self._run_id, "state": converter.pack(value, Budget(sys.maxsize))}
        if isinstance(value, AcceptorState):
            # A release that cannot decode the state refuses the file by this, and does not take the vote for lost.
            plain["level"] = max(decision.level for decision in _decisions(value))
        stamp = self._stamp if path == self._path else None
        data = msgpack.packb(plain | ({"stamped": True} if stamp else {}))
        digest = _digest(data)
        with stamp.writing(digest) if stamp else contextlib.nullcontext(), atomic_write(path) as file:
            file.write(digest + data)

    def read(self) -> AcceptorState | None:
        """Return the state of an earlier process, None if there is none of this run. Raises AcceptorFileError."""
        rosters: dict[bytes, Roster] = {}
        state: AcceptorState | None = self._read(self._path, _STATE, rosters)
        if state is None:
            return None
        changes = {proven.decision.slot: proven for proven in state.view_changes}
        self._written = set()
        for path in self._views.glob("[0-9]*"):
            with contextlib.suppress(AcceptorLostError):  # a change of view is no vote, and other members have it too
                change = self._read(path, _CHANGE, rosters)
                if change is not None and change.decision.slot <= state.decision.slot:
                    changes[change.decision.slot] = change
                    self._written.add(path.name)
        return replace(state, view_changes=tuple(changes[slot] for slot in sorted(changes)))

    def _restored(self, decision: Decision, rosters: dict[bytes, Roster]) -> Decision:
        return decision if decision.thin is None else restored(decision, self._roster(decision.thin.roster, rosters))

    def _roster(self, digest: bytes, rosters: dict[bytes, Roster]) -> Roster:
        """Return a roster from its files. `rosters`: those that were read."""
        if digest not in rosters:
            stored: StoredRoster | None = self._read(self._views / _name(digest), _ROSTER, rosters)
            if stored is None:
                raise AcceptorLostError(f"{self._views / _name(digest)} is missing")
            if stored.change is None:
                roster = NO_ROSTER.read(stored.data)
                chain = tuple[bytes, ...]()
            else:
                roster = self._roster(stored.change.base, rosters).changed(stored.change)
                chain = self._chains[stored.change.base]
            rosters[digest] = roster
            self._chains[digest] = (*chain, digest)
            self._last = roster
        return rosters[digest]

    def _read(self, path: Path, converter: Converter, rosters: dict[bytes, Roster]) -> Any:
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise AcceptorLostError(f"{path} cannot be read: {error}") from None
        digest = content[:_HASH_BYTES]
        data = content[_HASH_BYTES:]
        if _digest(data) != digest:
            raise AcceptorLostError(f"{path} is {'damaged' if content else 'empty'}")
        try:
            plain = msgpack.unpackb(data, strict_map_key=False)
            if plain.get("run_id") != self._run_id:
                return None
            if (file_format := plain.get("format", 1)) > FORMAT:
                raise AcceptorNewerError(f"a later release of Tessera has written {path}. Install that one again")
            # `whole_decisions.VOTE_FORMAT` is the earlier format, in which each decision contains its roster.
            if file_format not in (FORMAT, whole_decisions.VOTE_FORMAT):
                raise AcceptorLostError(f"{path} has format {file_format}, and this Tessera reads format {FORMAT}")
            # In a hosted run, detect a vote from a backup or a copy. An older release's vote has no stamp.
            if (stamp := self._stamp) is not None and path == self._path:
                is_in_place = stamp.is_in_place(digest) if plain.get("stamped") else vote_files.looks_in_place(path)
                self.is_copy = not is_in_place
            value = converter.unpack(plain.get("state"), Budget(sys.maxsize))
            if file_format == whole_decisions.VOTE_FORMAT:
                return _with_decisions(value, whole_decisions.marked_whole)
            return _with_decisions(value, lambda decision: self._restored(decision, rosters))
        except OSError as error:
            raise AcceptorLostError(f"{path} cannot be read: {error}") from None
        except (WireError, ValueError, TypeError, AttributeError, RecursionError) as error:
            raise AcceptorLostError(f"{path} is damaged: {error}") from None

    def delete(self) -> None:
        """Delete the state, because its owner has left the run."""
        self._path.unlink(missing_ok=True)
        VoteStamp(self._path).delete()
        fsync_folder(self._path.parent)
        shutil.rmtree(self._views, ignore_errors=True)
        self._written = None
        self._chains = {}


def _name(roster: bytes) -> str:
    return f"roster-{roster.hex()}"


def _decisions(state: AcceptorState) -> list[Decision]:
    accepted = [state.accepted.decision] if state.accepted is not None else []
    return [*(proven.decision for proven in state.view_changes), state.decision, *accepted]


def _with_decisions(value: Any, convert: Callable[[Decision], Decision]) -> Any:
    """Return the content of a file with each decision converted."""
    if isinstance(value, ProvenDecision | Proposal):
        return replace(value, decision=convert(value.decision))
    if isinstance(value, AcceptorState):
        changes = tuple(_with_decisions(proven, convert) for proven in value.view_changes)
        decision = convert(value.decision)
        accepted = _with_decisions(value.accepted, convert)
        return replace(value, view_changes=changes, decision=decision, accepted=accepted)
    return value


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_HASH_BYTES).digest()
