"""The newest state of a club that a member knows, with the votes that prove it.

    club.json              in the member's folder, with all charters; it is trusted
    log/e<entry>-head      in the store, for those who are behind. They check its votes and its charters
    log/founding-<hash>    a notice by the first host, for those who trust no later one yet

So a member who was away for years needs one state and the charters, and none of the entries in between.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import product
from pathlib import Path
from typing import Literal

from blake3 import blake3
from pydantic import TypeAdapter

from actors.participant.storage.state_dir import REMOVED, removed_machines
from checkpoint import mailbox
from checkpoint.kept import WISHES
from checkpoint.sealing.format.charter import (
    Charter,
    begins_with,
    charter_file,
    logged_charters,
    valid_signers,
    vote_text,
)
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store
from orchestrator.club.formats.charters import admit_seated
from orchestrator.club.formats.notice import Notice, stored_notice
from orchestrator.club.log.messages import Ballot, Vote, ballot_name
from orchestrator.club.log.state import ClubState

FILE = "club.json"
FOUNDING = f"{mailbox.LOG}/founding-"
_HEAD_PATH = re.compile(rf"{mailbox.LOG}/e(\d{{10}})-head")


@dataclass(frozen=True)
class _Stored:
    state: str
    """The state's `ClubState.text`, whose hash the votes name."""
    charter: str
    ballot: Ballot
    signatures: tuple[tuple[str, str], ...]
    charters: tuple[Charter, ...] = ()
    version: Literal[1] = 1


_STORED = TypeAdapter(_Stored)


@dataclass(frozen=True)
class Head:
    """A state that a quorum has voted for."""

    state: ClubState
    ballot: Ballot
    signatures: tuple[tuple[str, str], ...]
    """Pairs of a voter and its signature."""

    @staticmethod
    def decided(state: ClubState, votes: Sequence[Vote]) -> Head:
        """Return the head for what `ballots.decision` has returned. The votes also sign a charter that it has made."""
        signatures = tuple(sorted((one.voter, one.signature) for one in votes))
        if state.charter.entry == state.entry:
            charter = replace(state.charter, ballot=votes[0].name, signatures=signatures)
            state = replace(state, charters=(*state.charters[:-1], charter))
        return Head(state, votes[0].ballot, signatures)

    @property
    def is_proven(self) -> bool:
        """Whether a quorum of those who have voted on its entry have signed it, given its charters."""
        state = self.state
        voters, quorum = state.voters(next(one for one in reversed(state.charters) if one.entry < state.entry))
        name = ballot_name(state.club, state.entry, self.ballot, state.digest)
        return len(valid_signers(self.signatures, vote_text(name, state.charter.digest)) & set(voters)) >= quorum

    def _bytes(self, charters: tuple[Charter, ...] = ()) -> bytes:
        state = self.state
        return _STORED.dump_json(
            _Stored(state.text.decode(), state.charter.digest, self.ballot, self.signatures, charters)
        )

    def save(self, folder: Path) -> None:
        """Make it the member's own. Raises OSError."""
        with atomic_write(folder / FILE) as file:
            file.write(self._bytes(self.state.charters))

    def publish(self, folder: Path, store: Store, paths: Sequence[str]) -> None:
        """Give it to the member's participant and to the others, and delete the mail that it ends. Raises OSError.

        Args:
            folder: of the member.
            store: the member's mail.
            paths: the files that the log has there.
        """
        state = self.state
        removed = sorted({word for one in state.charter.removed for word in (one.name, one.key) if word})
        if removed != removed_machines(folder):
            with atomic_write(folder / REMOVED) as file:
                file.write("\n".join(removed).encode())
        if state.settings or state.scores:
            state.agreed.write(folder)
        admit_seated(folder / folder.name, state.charters)
        if (
            not any(one.startswith(FOUNDING) for one in paths)
            and state.charter.authority == state.charters[0].authority
        ):
            store.create(FOUNDING + blake3(state.run.encode()).hexdigest(8), state.run.encode())
        stored = logged_charters(store)
        for charter in state.charters:
            if not any(one.digest == charter.digest and one.signers >= charter.signers for one in stored):
                store.put(*charter_file(charter))
        path = f"{mailbox.LOG}/{mailbox.until(state.entry)}head"
        own = self._bytes()
        found = mailbox.read(store, path) if path in paths else b""
        if found != own and _checked(found, state.charters, state) is None:
            store.put(path, own)
        store.create(reached := f"{mailbox.REACHED}{state.entry}", b"1")
        store.delete(one for one in store.files(WISHES) if one.startswith(mailbox.REACHED) and one != reached)
        store.delete(one for one in paths if mailbox.is_past(one, state.entry))


@lru_cache(maxsize=16)
def proven_head(data: bytes) -> Head | None:
    """Read what `Head.save` has written; None if it is damaged. The caller has to trust its charters."""
    with contextlib.suppress(ValueError, StopIteration):
        stored = _STORED.validate_json(data)
        head = Head(ClubState.parse(stored.state, stored.charters), stored.ballot, stored.signatures)
        return head if head.is_proven else None
    return None


def stored_head(folder: Path) -> Head | None:
    """Return a member's own; None if its club has no log yet. A damaged one is fetched again. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        data = (folder / FILE).read_bytes()
        last = _last_read(folder)
        if (known := last[0]) != data:
            known = last[0] = data
        return proven_head(known)  # the same object as before needs no new hash, and an old club's state is large
    return None


@lru_cache(maxsize=16)
def _last_read(folder: Path) -> list[bytes]:
    return [b""]


def current_notice(folder: Path, authority: bytes) -> Notice | None:
    """Return the notice of the run that the club is in, as far as a member knows. Raises ConfigError, OSError."""
    if (head := stored_head(folder)) is not None:
        return head.state.notice
    notice = stored_notice(folder, authority)
    return notice if notice is None or notice.version == 1 else None


def later_head(store: Store, paths: Sequence[str], known: ClubState | None, authorities: Sequence[str]) -> Head | None:
    """Return the newest proven head in a member's mail, if it is later than the member's own. Raises StoreError.

    Args:
        store: the member's mail.
        paths: the files that the log has there.
        known: the member's state. With None, it takes any club of which one of the `authorities` has signed a run.
        authorities: the certificates that it trusts, in PEM.
    """
    found = (match for match in map(_HEAD_PATH.fullmatch, paths) if match)
    later = sorted((one[0] for one in found if int(one[1]) > (known.entry if known else 0)), reverse=True)
    charters = [*(known.charters if known else ()), *logged_charters(store)] if later else []
    for path in later:
        head = _checked(mailbox.read(store, path), charters, known)
        if head is not None and known is not None and head.state.entry > known.entry:
            return head
        if head is not None and known is None:
            notices = [head.state.run.encode(), *(mailbox.read(store, x) for x in paths if x.startswith(FOUNDING))]
            if _is_signed_by(head.state.club, notices, authorities):
                return head
    return None


def _checked(data: bytes, charters: Sequence[Charter], known: ClubState | None) -> Head | None:
    """Return the head in a file if these charters lead to it from a known state, and its votes are valid."""
    with contextlib.suppress(ValueError, KeyError, StopIteration):  # any member may have put it there
        stored = _STORED.validate_json(data)
        by_digest = {one.digest: one for one in reversed(charters)}
        chain = [by_digest[stored.charter]]
        while chain[0].number:
            chain.insert(0, by_digest[chain[0].previous])
        state = ClubState.parse(stored.state, tuple(chain))
        # Before its first entry, a member may have followed a rival charter that was signed without a log.
        settled = () if known is None else known.charters if known.entry else known.charters[:1]
        if not begins_with(chain, settled) or (
            known is not None and state.is_ordered_by_host > known.is_ordered_by_host
        ):
            return None
        for before, after in zip(chain[max(0, len(settled) - 1) :], chain[max(1, len(settled)) :], strict=False):
            needs_quorum = bool(after.entry) and not state.is_ordered_by_host
            if not after.follows(before) or (needs_quorum and not after.has_quorum_of(before)):
                return None
        head = Head(state, stored.ballot, stored.signatures)
        return head if head.is_proven else None
    return None


def _is_signed_by(club: str, notices: Sequence[bytes], authorities: Sequence[str]) -> bool:
    """Whether a trusted host has named this club in a notice. Anybody could make up charters with her certificate."""
    for signed, authority in product(notices, authorities):
        with contextlib.suppress(ValueError, IndexError):  # a lobby's first notice names no club
            notice = Notice.parse(signed, authority.encode())
            if club == (notice.club or notice.charters[0].digest):
                return True
    return False
