"""A trustee's part in ordering the next entry: single-decree Paxos (Lamport 1998), without socket, clock or disk.

Messages are files that reach everybody sooner or later, so nothing is sent twice and everybody learns a decision from
the votes. The caller has two duties: store each `Save` before the effects that follow it, and call again with the next
state once `decision` has returned one.

A voter whose record is a restored copy may have forgotten votes. It begins a ballot of its own, and votes again once
*all* others have promised it: no earlier ballot can then get further votes, and it has learned what may be decided.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from orchestrator.club.log.changes import Entry
from orchestrator.club.log.messages import NO_BALLOT, Ballot, Promise, Vote
from orchestrator.club.log.rules import NotReadyError, fold
from orchestrator.club.log.state import ClubState

TURN_S = 4.0
"""While nobody has begun a ballot, each voter waits this much longer than the one before it."""
PATIENCE_S = 20.0
"""The time that a ballot has once a quorum has answered it. It grows with the round, so that two voters cannot keep
each other from finishing."""


@dataclass(frozen=True)
class VoterRecord:
    """What a voter has to remember of one club."""

    number: int = 0
    """The entry that the next four fields are about."""
    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    entry: Entry | None = None
    begun: Ballot = NO_BALLOT
    """The voter's own newest ballot."""
    is_recovering: bool = False
    votes_from: int = 0
    """While the voter recovers: the first entry for which it cannot have voted before, if it knows one."""


@dataclass(frozen=True)
class Look:
    """What a voter's machine has now."""

    state: ClubState
    record: VoterRecord
    promises: Sequence[Promise]
    votes: Sequence[Vote]
    """The votes; like the promises, only those that `of_voters` returns."""
    wanted: Entry | None
    """What the voter would propose."""


@dataclass(frozen=True)
class Save:
    """Write the record to the disk."""

    record: VoterRecord


Effect = Save | Promise | Vote
"""A message is posted. Posting one again changes nothing."""


def of_voters(state: ClubState, messages: Sequence[object]) -> tuple[list[Promise], list[Vote]]:
    """Return the promises and the votes that the voters have signed for the next entry."""
    voters, _ = state.voters()
    own = [one for one in messages if isinstance(one, Promise | Vote)]
    own = [one for one in own if (one.club, one.number) == (state.club, state.entry + 1) and one.signer in voters]
    return [one for one in own if isinstance(one, Promise)], [one for one in own if isinstance(one, Vote)]


def decision(state: ClubState, votes: Sequence[Vote]) -> tuple[ClubState, list[Vote]] | None:
    """Return the next state and the votes of a quorum for it, once there are such."""
    _, quorum = state.voters()
    alike: dict[tuple[str, str], dict[PublicKey | None, Vote]] = defaultdict(dict)
    for vote in votes:
        alike[vote.name, vote.charter][vote.signer] = vote
    for group in (list(one.values()) for one in alike.values() if len(one) >= quorum):
        for vote in group:
            if (after := _result(state, vote)) is not None:
                return after, group
    return None


def _result(state: ClubState, vote: Vote) -> ClubState | None:
    """Return the state that a vote is for, if its entry gives that."""
    with contextlib.suppress(NotReadyError):
        after = fold(state, vote.entry)
        return after if (after.digest, after.charter.digest) == (vote.state, vote.charter) else None
    return None


def _is_owners(message: Promise | Vote) -> bool:
    return message.signer is not None and message.signer.fingerprint == message.ballot.owner


class Voter:
    """One trustee's acceptor and proposer.

    Args:
        key: the voter's. It has to be among the voters of each state that it is shown.
        nonce: returns a text that it has never returned, also before a restore.
    """

    def __init__(self, key: PrivateKey, nonce: Callable[[], str]) -> None:
        self._key = key
        self._nonce = nonce
        self._waits: tuple[object, float] | None = None
        """What the voter has seen when it has begun to wait for others, and the time."""

    def handle(self, now: float, look: Look) -> list[Effect]:
        """Return what the voter stores and posts now."""
        record = look.record
        number = look.state.entry + 1
        if record.number > number:  # the voter's log is older than its record, and catches up first
            return []
        if record.number < number:
            is_recovering = record.is_recovering and not 0 < record.votes_from <= number
            record = VoterRecord(number, is_recovering=is_recovering, votes_from=record.votes_from * is_recovering)
        asked = max((one.ballot for one in look.promises if _is_owners(one)), default=NO_BALLOT)
        record = replace(record, promised=max(record.promised, asked))
        record = self._recover(look, record) if record.is_recovering else record
        record = record if record.is_recovering else self._propose(look, self._accept(look, record))
        record = self._begin_if_due(now, look, record)
        return [*[Save(record)] * (record != look.record), *self._messages(look, record)]

    def _others_promises(self, look: Look, ballot: Ballot) -> list[Promise]:
        """Return one of each voter. A voter that has recovered since its first one has sent a second."""
        others = (one for one in look.promises if one.ballot == ballot and one.signer != self._key.public)
        return list({one.signer: one for one in sorted(others, key=lambda one: not one.is_recovering)}.values())

    def _recover(self, look: Look, record: VoterRecord) -> VoterRecord:
        voters, quorum = look.state.voters()
        promises = self._others_promises(look, record.begun)
        if record.begun == NO_BALLOT:
            return record
        if len(promises) == len(voters) - 1:
            last = max(promises, key=lambda one: one.accepted, default=None)
            record = replace(record, is_recovering=False, votes_from=0)
            if last is not None and last.accepted > record.accepted:
                return replace(record, accepted=last.accepted, entry=last.entry)
        elif sum(not one.is_recovering for one in promises) > len(voters) - quorum and not record.votes_from:
            # One of these is in every quorum. So this voter has at most seen this entry decided and voted for the next.
            return replace(record, votes_from=record.number + 2)
        return record

    def _accept(self, look: Look, record: VoterRecord) -> VoterRecord:
        open_ = (one for one in look.votes if one.ballot >= record.promised and one.ballot > record.accepted)
        for vote in sorted(filter(_is_owners, open_), key=lambda one: one.ballot, reverse=True):
            if _result(look.state, vote) is not None:
                return replace(record, promised=vote.ballot, accepted=vote.ballot, entry=vote.entry)
        return record

    def _propose(self, look: Look, record: VoterRecord) -> VoterRecord:
        voters, quorum = look.state.voters()
        if record.promised == NO_BALLOT and voters[0] == self._key.public and look.wanted is not None:
            first = Ballot(0, self._key.public.fingerprint)
            return replace(record, promised=first, accepted=first, begun=first, entry=look.wanted)
        ballot = record.begun
        promises = [one for one in self._others_promises(look, ballot) if not one.is_recovering]
        if ballot != record.promised or ballot <= record.accepted or len(promises) + 1 < quorum:
            return record
        earlier = [(record.accepted, record.entry), *((one.accepted, one.entry) for one in promises)]
        entry = max(earlier, key=lambda one: one[0])[1] or look.wanted
        return record if entry is None else replace(record, accepted=ballot, entry=entry)

    def _begin_if_due(self, now: float, look: Look, record: VoterRecord) -> VoterRecord:
        wait_s = self._wait_s(look, record)
        seen = record.number, record.promised
        if wait_s is None or self._waits is None or self._waits[0] != seen:
            self._waits = None if wait_s is None else (seen, now)
        if wait_s is None or self._waits is None or now < self._waits[1] + wait_s:
            return record
        highest = max([record.promised, *(one.ballot for one in look.votes)])
        ballot = Ballot(max(0, highest.round) + 1, self._key.public.fingerprint, self._nonce())
        return replace(record, promised=ballot, begun=ballot)

    def _wait_s(self, look: Look, record: VoterRecord) -> float | None:
        """Return how long the voter leaves things as they are before it begins a ballot; None for no limit."""
        voters, quorum = look.state.voters()
        place = voters.index(self._key.public)
        patience_s = PATIENCE_S * (1 + place / len(voters)) * min(max(1, record.promised.round), 100)
        if record.is_recovering and record.begun == NO_BALLOT:
            return 0.0
        if record.begun == record.promised != NO_BALLOT:
            return None
        answered = {one.signer for one in look.promises if one.ballot == record.promised and not one.is_recovering}
        answered |= {one.signer for one in look.votes if one.ballot == record.promised}
        if record.is_recovering:  # somebody who has promised a higher ballot would never answer this voter's ballot
            return patience_s
        if look.wanted is None and record.entry is None:
            return None
        if record.promised == NO_BALLOT:
            return TURN_S * place
        if any(_is_owners(one) and one.is_recovering for one in look.promises if one.ballot == record.promised):
            return TURN_S * (1 + place)
        # While too few are on, another ballot would fare no better, and would only leave more files.
        return patience_s if len(answered | {self._key.public}) >= quorum else None

    def _messages(self, look: Look, record: VoterRecord) -> list[Promise | Vote]:
        """Return those that follow from the voter's record and are not posted, perhaps because of a crash."""
        me = self._key.public
        state = look.state
        promised = [(one.signer, one.ballot, one.is_recovering) for one in look.promises]
        if record.entry is not None and record.accepted == record.promised and not record.is_recovering:
            if any((one.signer, one.ballot) == (me, record.accepted) for one in look.votes):
                return []
            with contextlib.suppress(NotReadyError):
                after = fold(state, record.entry)
                vote = Vote(
                    state.club, record.number, record.accepted, record.entry, after.digest, after.charter.digest
                )
                return [vote.signed(self._key)]
        elif record.promised.round > 0 and (me, record.promised, record.is_recovering) not in promised:
            said = record.promised, record.accepted, record.entry, record.is_recovering
            return [Promise(state.club, record.number, *said).signed(self._key)]
        return []
