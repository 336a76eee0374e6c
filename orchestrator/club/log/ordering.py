"""What a member's command does for the log while it runs: it follows the entries, and as a trustee it orders them."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from actors.participant.storage.state_dir import mail_folder
from actors.transport.security.succession import Succession
from checkpoint import mailbox
from checkpoint.format.holdings import Holdings
from checkpoint.sealing.format.charter import Seat, machine_code
from checkpoint.storage.store import Store
from orchestrator.club.log import changes as log
from orchestrator.club.log.ballots import Look, Save, Voter, decision, of_voters
from orchestrator.club.log.changes import Entry
from orchestrator.club.log.club_log import Request, open_requests
from orchestrator.club.log.head import Head, later_head, stored_head
from orchestrator.club.log.messages import Inbox, Message, post
from orchestrator.club.log.rules import NotReadyError, fold
from orchestrator.club.log.state import ClubState
from orchestrator.club.log.voter_file import VoterFile
from orchestrator.trustees.key_folder import KeyFolder, local_keys

MAX_STEPS = 16
"""The maximum number of steps in one look. Each is a vote or an entry, so that a quorum on one machine need not wait
for the next look."""


def next_entry(
    state: ClubState, requests: Sequence[Request], machines: Callable[[], Sequence[str]], held: Holdings | None = None
) -> Entry | None:
    """Return the entry to propose next. People's requests go before a run, which has to obey them.

    Args:
        state: the present one.
        requests: all that are open, the oldest first.
        machines: returns the peer ids that have asked for a stage.
        held: what the club's runs have given out. A seat that does not fit it waits.
    """
    for request in sorted(requests, key=_urgency):
        change = request.intention.changes[0]
        known = [*(one.key for one in state.charter.seats), *machines()] if isinstance(change, log.Admit) else []
        key = next((one for one in known if isinstance(change, log.Admit) and machine_code(one) == change.machine), "")
        entry = Entry(request.intention, request.signatures, key)
        with contextlib.suppress(NotReadyError):
            seat = fold(state, entry).charter.seat(key)
            if held is None or seat is None or seat in state.charter.seats or _fits_runs(state, seat, held):
                return entry
    return None


def _fits_runs(state: ClubState, seat: Seat, held: Holdings) -> bool:
    """A run that has begun while the host admitted alone still chooses the stages, whichever the trustees approve."""
    is_runs_choice = state.notice.settings.get("checkpoint.admission") != "trustees"
    if is_runs_choice and state.charter.admission == "trustees" and not seat.layers <= held.of(seat.key):
        return False
    return state.model.layer_shares.allows(seat.layers | held.of(seat.key, seat.person))


def _urgency(request: Request) -> tuple[bool, int]:
    last = request.intention.changes[-1]
    return request.intention.after is not None, -last.attempt if isinstance(last, log.BeginRun) else 0


class Ordering:
    """Follows the club's log on this machine, and votes on its next entry with each trustee key that is here.

    `Duties` calls `look` about every second, from one thread at a time. It only reads and writes files, which the
    courier carries. A promise or a vote is saved beside its key, under a lock, before it is posted. So a new object, or
    a restart, loses nothing, and two commands of one machine cannot contradict each other.

    Its methods raise ValueError and OSError, and the next look tries again.

    Args:
        folder: the member's state directory for this club.
        clock: returns a monotonic time in seconds.
    """

    def __init__(self, folder: Path, clock: Callable[[], float]) -> None:
        self._folder = folder
        self._clock = clock
        self._inbox = Inbox()
        self._voters: dict[str, Voter] = {}
        self._keys: tuple[str, list[KeyFolder]] = "", []
        """This machine's keys among the voters of the charter with this hash."""
        self._published: object = None
        self._wanted: tuple[object, Entry | None] = None, None
        self._at_rest: object = None
        """What this member had at the last look, if only a new file can give it work."""
        self._awaits_machine = False
        self.messages: list[Message] = []
        """The messages of the last look."""
        self.is_busy = False
        """Whether an entry was under way at the last look."""

    def look(
        self,
        earlier: Callable[[], ClubState | None],
        machines: Callable[[], Sequence[str]],
        held: Callable[[], Holdings] = Holdings,
    ) -> ClubState | None:
        """Take what has come, vote, and return the newest state.

        Args:
            earlier: returns the club before its first entry; None while this member is bound to no founding.
            machines: see `next_entry`.
            held: returns what the club's runs have given out.
        """
        store = Store.open(str(mail := mail_folder(self._folder)))
        state = None
        for _ in range(MAX_STEPS):
            paths = mailbox.listed(store, mailbox.LOG)
            head = stored_head(self._folder)
            if head is not None and self._at_rest == (head.state, str(mail), paths):
                return head.state
            self.messages = self._inbox.messages(store, paths)
            state = head.state if head is not None else earlier()
            if (later := later_head(store, paths, state, self._authorities() if state is None else ())) is not None:
                later.save(self._folder)
                continue
            if head is not None and self._published != (published := (state, str(mail), paths)):
                head.publish(self._folder, store, paths)
                self._published = published
            if state is None or not self._step(store, state, machines, held):
                self._at_rest = None if self.is_busy or self._awaits_machine else self._published
                break
        return state

    def _authorities(self) -> list[str]:
        participant = self._folder / self._folder.name
        return [(participant / "ca.pem").read_text(), *Succession.load(participant).authorities]

    def _step(
        self, store: Store, state: ClubState, machines: Callable[[], Sequence[str]], held: Callable[[], Holdings]
    ) -> bool:
        """Return whether this has decided an entry, or posted a message."""
        promises, votes = of_voters(state, self.messages)
        if (decided := decision(state, votes)) is not None:
            Head.decided(*decided).save(self._folder)
            return True
        requests = open_requests(state, self.messages)
        self._awaits_machine = any(isinstance(one.intention.changes[0], log.Admit) for one in requests)
        known = tuple(machines()) if self._awaits_machine else ()
        given = held() if self._awaits_machine else Holdings()
        if self._wanted[0] != (inputs := (state.digest, requests, known, given.entries)):
            self._wanted = inputs, next_entry(state, requests, lambda: known, given)
        wanted = self._wanted[1]
        self.is_busy = bool(wanted or votes) or not state.entry
        has_posted = False
        for key in self.voting_keys(state):
            file = VoterFile(key.path)
            voter = self._voters.setdefault(str(key.key.public), Voter(key.key, lambda: secrets.token_bytes(8).hex()))
            with file.locked() as may_vote:
                look = Look(state, file.read(state.club), promises, votes, wanted)
                self.is_busy |= look.record.is_recovering or not may_vote
                for effect in voter.handle(self._clock(), look) if may_vote else ():
                    if isinstance(effect, Save):
                        file.write(state.club, effect.record)
                    else:
                        post(store, effect)
                    has_posted = True
        return has_posted

    def voting_keys(self, state: ClubState) -> list[KeyFolder]:
        """Return this machine's keys that order the next entry."""
        if self._keys[0] != state.charter.digest:
            voters, _ = state.voters()
            self._keys = (
                state.charter.digest,
                list({x.key.public: x for x in local_keys(self._folder) if x.key.public in voters}.values()),
            )
        return self._keys[1]


def unheard_voters(
    folder: Path, state: ClubState, messages: Sequence[Message]
) -> Iterator[tuple[KeyFolder, list[str]]]:
    """Yield each restored key of this machine that waits for absent voters, and their keys. Raises OSError."""
    voters, quorum = state.voters()
    promises, _ = of_voters(state, messages)
    for key in (one for one in local_keys(folder) if one.key.public in voters):
        record = VoterFile(key.path).read(state.club)
        heard = {one.signer for one in promises if one.ballot == record.begun} | {key.key.public}
        if record.is_recovering and record.number == state.entry + 1 and quorum <= len(heard) < len(voters):
            yield key, [str(one) for one in voters if one not in heard]


def vote_without_unheard(key: KeyFolder, state: ClubState, messages: Sequence[Message]) -> None:
    """Let a restored key vote again, at its person's word, with what those who have answered know. Raises OSError."""
    file = VoterFile(key.path)
    with file.locked() as may_write:
        if not may_write:
            raise OSError("The trustee's key is in use just now. Try again.")
        record = replace(file.read(state.club), is_recovering=False, votes_from=0)
        for one in of_voters(state, messages)[0]:
            if one.accepted > record.accepted:
                record = replace(
                    record, promised=max(record.promised, one.accepted), accepted=one.accepted, entry=one.entry
                )
        file.write(state.club, record)
