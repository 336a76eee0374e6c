"""Tracks each member's recent faults, and suspends members that keep having them. Pure.

A *suspended* member gets no work for some rounds. Each fault is a *strike*, and the fault's rule (`faults.py`) says how
many recent strikes suspend a member. A relapse suspends it for longer. A *glitch* is a computed value that is not
finite. *Founders*, the members on which the run relies, are suspended only for some kinds of fault. The leader
publishes the entries in each commit, so that the next leader continues with them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from actors.steps.consensus.commit_record import FaultEntry
from actors.steps.shared.faults import MAX_STRIKES, USUAL_ROUNDS, Fault
from sharding.plan.steering import Change

REMEMBERED_ROUNDS = 20
"""A fault counts for this many rounds, and so does a suspension that has ended. A round may be a single step."""
PATIENT_ROUNDS = 9
NIGHT_SUSPENSIONS = 32
"""Suspensions double, so a broken machine soon costs next to nothing. But after faults that a healthy machine can have
(`FaultRule.may_pass`), they grow by one round, and the first `NIGHT_SUSPENSIONS` have at most `PATIENT_ROUNDS`. So a
machine whose link was bad for a night is back within ten rounds."""
LONGEST_SUSPENSION = 1024
LONGEST_HOLD = 64
"""The rounds for which a suspension goes on after its time, while the member's link has not recovered."""
MAX_PUBLISHED = 64
"""The most entries in a commit. The others are known only to the leader that has made them."""


@dataclass
class _Entry:
    fault: Fault
    """The cause of the suspension under way; without one, the newest fault."""
    strikes: list[int] = field(default_factory=list)
    """The rounds of the newest faults."""
    rounds: int = 0
    """The length of the newest suspension."""
    returns_in: int = 0
    """The first round in which the member may work again."""
    is_suspended: bool = False
    suspensions: int = 0


def _longer(entry: _Entry, fault: Fault, *, is_founder: bool) -> int:
    """Return the length of the suspension after a relapse."""
    if is_founder:
        return min(2 * entry.rounds, LONGEST_SUSPENSION)
    if fault.rule.may_pass and entry.suspensions < NIGHT_SUSPENSIONS and entry.rounds <= PATIENT_ROUNDS:
        return min(max(entry.rounds + 1, USUAL_ROUNDS), PATIENT_ROUNDS)
    return min(max(2 * entry.rounds, USUAL_ROUNDS), LONGEST_SUSPENSION)


class FaultRecord:
    """The recent faults of all members, by peer id, so that leaving and joining again clears nothing.

    `Glitches` enters values that are not finite, and in an open run the judge enters all other faults. `FaultKeeper`
    ends rounds. A suspension begins at once.
    """

    def __init__(self) -> None:
        self._round = 0
        self._entries: dict[str, _Entry] = {}
        self._is_excused = False
        self.excluded_from_round: set[str] = set()
        """The members that sit out this round for a glitch, unless the round needs them. They are not suspended."""
        self.traces_values = False
        """Whether a founder or this member has had such a value in this round, so that passes look for its origin."""
        self.skip: Change | None = None
        """The change of settings that skips a microbatch of this round which is not finite on any machine."""
        self.unreliable: set[str] = set()
        """The members that lately had a glitch, even by one member's word. No stage is left to them alone."""
        self._unreliable_in: dict[str, int] = {}
        """Member -> the last round in which that was said of it."""

    def mark_unreliable(self, peer: str) -> None:
        """Mark a member as unreliable after a report of a glitch. One witness suffices, as the mark costs no work."""
        self.unreliable.add(peer)
        self._unreliable_in[peer] = self._round

    def enter(self, peer: str, fault: Fault, *, is_founder: bool = False) -> int:
        """Enter a fault. Return the number of further rounds for which it suspends the member; 0 if none.

        One cause often shows in several ways, so a round counts as one strike. Only glitches are counted singly. A
        *minor* fault, whose rule needs several strikes, is ignored in an excused round. What follows depends on the
        member's past:

        - It is suspended already: only a fault that needs a single strike, and has a longer suspension, changes that.
        - It was suspended lately: any strike suspends it again, for longer (`_longer`).
        - Otherwise it is suspended once it has `rule.strikes` recent strikes.
        """
        rule = fault.rule
        if is_founder and not rule.suspends_founders:
            return 0
        is_glitch = fault is Fault.NOT_FINITE
        if rule.strikes > 1 and not is_glitch and (self._is_excused or self.has_strike(peer)):
            return 0
        entry = self._entries.setdefault(peer, _Entry(fault))
        recent = [past for past in entry.strikes if self._round < past + REMEMBERED_ROUNDS]
        if is_glitch or self._round not in recent:
            recent.append(self._round)
        entry.strikes = recent[-MAX_STRIKES:]
        if entry.is_suspended:
            if rule.strikes > 1 or rule.rounds <= entry.rounds:
                return 0
            rounds = rule.rounds
        elif entry.rounds:  # a relapse: it has been suspended lately
            rounds = max(rule.rounds, _longer(entry, fault, is_founder=is_founder))
        elif len(recent) >= rule.strikes:
            # A contributor's second fault costs at least `USUAL_ROUNDS`. An earlier `OTHER_AVERAGE` does not count as
            # the first, since another member may have caused it.
            is_second = len(recent) > 1 and entry.fault is not Fault.OTHER_AVERAGE
            rounds = rule.rounds
            if is_second and not (is_founder or is_glitch):
                rounds = max(rule.rounds, USUAL_ROUNDS)
        else:
            entry.fault = fault
            return 0
        entry.fault = fault
        entry.rounds = rounds
        # The suspension for a glitch includes the round under way. Others are whole rounds after it.
        entry.returns_in = self._round + rounds + (0 if is_glitch else 1)
        entry.is_suspended = True
        entry.suspensions += 1
        return rounds

    def forget_glitches(self, peers: Collection[str]) -> None:
        """Take back this round's strikes for values that were not finite, since a sample has been their cause."""
        for peer in peers:
            entry = self._entries.get(peer)
            if entry is not None and entry.fault is Fault.NOT_FINITE and not entry.is_suspended:
                entry.strikes = [past for past in entry.strikes if past != self._round]
            self._unreliable_in.pop(peer, None)
            self.unreliable.discard(peer)

    def excuse_round(self) -> None:
        """Ignore minor faults for the rest of this round, because the run itself has had trouble."""
        self._is_excused = True

    def has_strike(self, peer: str) -> bool:
        """Whether a member has had a fault in this round."""
        return peer in self._entries and self._round in self._entries[peer].strikes

    def follows(self, fault: Fault) -> bool:
        """Whether a member has had this fault in the round before, and was not suspended for it."""
        pending = (entry for entry in self._entries.values() if entry.fault is fault and not entry.is_suspended)
        return any(self._round - 1 in entry.strikes for entry in pending)

    def cause(self, peer: str) -> Fault | None:
        """Return why a member is suspended; None if it is not."""
        entry = self._entries.get(peer)
        return entry.fault if entry is not None and entry.is_suspended else None

    def is_suspended(self, peer: str) -> bool:
        """Whether a member gets no work, is not waited for, and is not believed."""
        return self.cause(peer) is not None

    @property
    def suspended(self) -> set[str]:
        """All who are suspended, including former members."""
        return {peer for peer, entry in self._entries.items() if entry.is_suspended}

    def was_suspended(self, peer: str) -> bool:
        """Whether a member is suspended, or has been lately."""
        return peer in self._entries and self._entries[peer].rounds > 0

    def end_round(self, members: Collection[str], may_return: Callable[[str], bool]) -> list[str]:
        """Forget old faults, and return the members whose suspension is over.

        A member for which `may_return` is false stays suspended for up to `LONGEST_HOLD` further rounds.
        """
        self._round += 1
        self._is_excused = False
        self._unreliable_in = {
            peer: last
            for peer, last in self._unreliable_in.items()
            if self._round < last + REMEMBERED_ROUNDS or self.was_suspended(peer)
        }
        self.unreliable = set(self._unreliable_in)
        lifted = []
        for peer, entry in list(self._entries.items()):
            if not (entry.is_suspended and peer in members):
                if self._round >= max([entry.returns_in, *entry.strikes]) + REMEMBERED_ROUNDS:
                    del self._entries[peer]
            elif self._round >= entry.returns_in + (0 if may_return(peer) else LONGEST_HOLD):
                entry.is_suspended = False
                entry.returns_in = self._round
                lifted.append(peer)
        return lifted

    # From leader to leader

    def published(self, peers: Collection[str], name_of: Callable[[str], str]) -> tuple[FaultEntry, ...]:
        """Return the entries of these peers for a commit, the gravest first."""
        entries = [(peer, entry) for peer, entry in self._entries.items() if peer in peers]
        entries.sort(key=lambda pair: (not pair[1].is_suspended, -pair[1].rounds, pair[0]))
        return tuple(
            FaultEntry(
                peer,
                name_of(peer),
                entry.fault.name,
                tuple(self._round - past for past in entry.strikes),
                entry.rounds,
                entry.returns_in - self._round if entry.rounds else 0,
                entry.is_suspended,
                entry.suspensions,
            )
            for peer, entry in entries[:MAX_PUBLISHED]
        )

    def adopt(self, published: Iterable[FaultEntry]) -> None:
        """Take the entries of the commit that ends this round."""
        for entry in published:
            self._entries[entry.peer] = _Entry(
                Fault.__members__.get(entry.fault, Fault.WRONG),
                [self._round - max(0, age) for age in entry.strike_ages[-MAX_STRIKES:]],
                max(0, min(entry.rounds, LONGEST_SUSPENSION)),
                self._round + min(entry.returns_in, LONGEST_SUSPENSION + 1),
                entry.is_suspended,
                entry.suspensions,
            )
