"""The queue at a door: who waits, who is admitted, and who is refused. It has no clock, socket or file."""

from __future__ import annotations

import hashlib
import math
from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from operator import attrgetter

from actors.steps.consensus.contributors import MachineName
from actors.steps.shared.fault_record import LONGEST_SUSPENSION
from orchestrator.open_run.admission.look_alikes import plain, skeletons

MAX_WAITING = 10_000
MAX_PER_SOURCE = 8
"""The machines that wait at most: in all, and from one IPv4 address or one /64 network of IPv6."""
MAX_REMEMBERED = 100_000
"""The most names, and machines that were admitted. Beyond it, the oldest are forgotten."""
KEEP_PLACE_S = 3600.0
KEEP_NUMBER_S = 7 * 86400.0
"""A silent machine keeps its number in the queue for this long: one that waits, and one that was admitted before."""
ARRIVAL_S = 300.0
"""An admitted machine that the run does not show for this long loses its seat."""
REOPENING_S = 90.0
"""After a restart of the door, all count as present for this long, so that the fastest do not overtake the others."""
MISSED_ASKS = 3
REFUSED_ASK_S = 10.0
"""A machine that is refused for now asks again after this time."""
FIRST_TURN_S = 60.0
"""The least time that a wait assumes for each place while the door has seen too few admissions to know it."""
SPEED_CLASS = 1.25
"""Machines whose speeds differ by less than this factor mostly keep the order in which they have come."""
CLEARLY_FASTER = 1.5
TENURE_S = 4 * 3600.0
"""In a full run, a machine that is this much faster gets the seat of one that has had it for this long."""
LONGEST_LIMIT_S = 86400.0
LEAVING_S = 1800.0
"""A machine that is asked to leave blocks its seat for this long at most."""
DISPLACING_S = 300.0
"""The least time between two such requests. Speeds are only claimed, so a liar must not empty the run."""
IDLE_ROUNDS = 4
"""A machine without credit in this many whole rounds in a row gives up its seat if others wait for one. A mishap costs
two rounds, and a second one three."""
OVERSTATED = 4.0
"""A machine that has claimed this many times what it earns has no tenure, after `IDLE_ROUNDS` rounds."""
USUAL_WORK = 0.5
"""With this `Entry.relative_work` it keeps its tenure all the same: the others may have claimed too little."""


def account_id(key: str) -> str:
    """Return what stands for an account's public key in tickets and decisions."""
    return hashlib.blake2b(bytes.fromhex(key), digest_size=8).hexdigest()


def folded(name: str) -> str:
    """Return the form in which two names are compared. Look-alikes differ in it, so that a ban hits only one."""
    return plain(name).casefold()


def ask_again_s(place: int) -> float:
    """Return when a machine at this place is to ask again. Those far behind ask rarely."""
    return min(60.0, 3.0 + place / 5)


@dataclass(frozen=True)
class Applicant:
    """A machine that asks to take part."""

    account: str
    """The `account_id` of its person."""
    machine: str
    """Its own public key, in hex."""
    name: str
    """The public name of its person."""
    source: str
    """The address from which it asks; see `source_of`."""
    tflops: float = 0.0
    """What it says that it has measured; 0 if it says nothing."""
    up_mbps: float = 0.0
    """Its uplink, as this door has measured it; 0 if it has not."""
    down_mbps: float = 0.0
    """The same for its downlink."""


@dataclass
class Entry:
    """What a door remembers of a machine."""

    applicant: Applicant
    number: int
    """Its turn. It keeps it after its admission, so it comes first when the run is resumed."""
    heard_at: float
    """When it has last asked or, once it has a seat, when the run has last shown it."""
    seat: str = ""
    """The name in its ticket, while it has a seat."""
    was_admitted: bool = False
    has_come: bool = False
    """Whether the run has shown it since its last admission."""
    place: int = 0
    """Its place among those who are present; 0 while it is absent."""
    speed: float = 0.0
    """The tokens/s that it is expected to add to a stage."""
    seated_at: float = 0.0
    dismissal: str = ""
    """Why it should give up its seat; empty while it may stay."""
    dismissed_at: float = 0.0
    limit_mbps: float = 0.0
    """The slower direction of its link as the run has measured it, if that was too thin."""
    limited_s: float = 0.0
    """For so long after the dismissal does that count. It doubles each time, since each try costs a download."""
    limit_is_down: bool = False
    """Whether `limit_mbps` is the rate of its downlink."""
    claimed_speed: float = 0.0
    """The tokens/s that follow from its card and its link."""
    earned_speed: float = 0.0
    """The tokens/s that its credit shows; 0 before it has any."""
    credited_at: float = 0.0
    rounds: int = 0
    idle_rounds: int = 0
    """The whole rounds since its admission, and how many of the last ones have brought it no credit."""
    was_idle: bool = False
    """Whether it has lost its seat for that. It then stays out for `limited_s`."""
    has_stood_by: bool = False
    """Whether it has done so since its admission. Its seat may then have gone to another machine."""
    relative_work: float = 0.0
    """Its credit in recent rounds, divided by the median of its stage."""
    rounds_out: int = 0
    """The rounds for which the run has still suspended it. It gets no new seat before they have passed."""
    fault: str = ""
    """The reason for that, and what its owner should check."""
    banned_rounds: int = 0
    """The rounds for which it was last sent away for a fault of its program or card. A new key does not clear them."""

    @property
    def up_mbps(self) -> float:
        """The lowest of its known rates, in either direction; 0 if there is none."""
        return min(filter(None, (self.applicant.up_mbps, self.applicant.down_mbps, self.limit_mbps)), default=0.0)

    @property
    def slower_direction(self) -> str:
        """The direction that has `up_mbps`."""
        if self.up_mbps == self.limit_mbps:
            return "downlink" if self.limit_is_down else "uplink"
        return "uplink" if self.up_mbps == self.applicant.up_mbps else "downlink"


@dataclass
class DoorState:
    """What outlives a restart of the door."""

    start: str = ""
    """Stands for the start of the run to which the seats belong."""
    entries: list[Entry] = field(default_factory=list)
    names: dict[str, str] = field(default_factory=dict)
    """`folded` name -> the account that was first admitted with it."""
    spellings: dict[str, str] = field(default_factory=dict)
    """`folded` name -> how that account writes it. Capitals have other look-alikes than small letters."""


@dataclass(frozen=True)
class Admitted:
    """The machine gets a ticket."""

    name: str


@dataclass(frozen=True)
class Queued:
    """The machine has to ask again."""

    place: int
    wait_s: float
    """The expected wait."""


@dataclass(frozen=True)
class Refused:
    """The machine gets no place."""

    reason: str
    final: bool = True
    """Whether asking again is of no use."""


class Door:
    """Admits the fastest machines first, and equal ones in the order of their first request, as far as there is room.

    The caller passes each request to `ask`, which takes constant time, and calls `look` about once a second, whose
    time grows with the queue. Times are seconds since 1970. Nobody is admitted before the first `look`.

    Args:
        name: of the delegate that signs the tickets.
        timeline: the first one of the run.
        start: changes when the run is resumed, which voids all seats.
    """

    def __init__(self, now: float, name: str, timeline: int, start: str, state: DoorState | None = None) -> None:
        state = state or DoorState()
        self._name = name
        self._timeline = timeline
        self._start = start
        self._opened_at = now
        self._names: dict[str, str] = {}
        self._spellings: dict[str, str] = {}
        self._look_alikes: dict[str, str] = {}
        """Each skeleton of the known names -> the first of them that has it."""
        for name_known, account in state.names.items():
            self.reserve(state.spellings.get(name_known, name_known), account)
        self._entries = {_key(one.applicant): one for one in state.entries}
        self._next_number = 1 + max((one.number for one in state.entries), default=0)
        self._seats: set[str] = set()
        self._sources: Counter[str] = Counter()
        self._admissions: deque[float] = deque(maxlen=16)
        self._free = 0
        self._displaced_at = now
        self.needed_mbps = 0.0
        """The rate in each direction without which a machine would slow the run down now. The caller sets it."""
        self._unadmitted = 0
        self.waiting = 0
        """The machines in the queue that are present."""
        self.changed = True
        """Whether `state` should be saved. The caller resets it."""
        for entry in state.entries:  # the door's own absence counts against nobody
            entry.heard_at = now
            entry.seat = entry.seat if state.start == start else ""
        self.look(now, 0, ())

    @property
    def state(self) -> DoorState:
        """What a later door continues with."""
        return DoorState(self._start, list(self._entries.values()), self._names, self._spellings)

    @property
    def names(self) -> dict[str, str]:
        """The account of each `folded` name. The caller must not change it."""
        return self._names

    @property
    def seated(self) -> list[Entry]:
        """The machines with a seat."""
        return [entry for entry in self._entries.values() if entry.seat]

    def asking(self, now: float) -> list[Entry]:
        """Return the machines that want a seat, also those that the run cannot use now."""
        return [entry for entry in self._entries.values() if not entry.seat and self._is_heard(now, entry)]

    def _is_heard(self, now: float, entry: Entry) -> bool:
        return now - entry.heard_at <= (MISSED_ASKS + 1) * max(
            ask_again_s(entry.place or self.waiting), REFUSED_ASK_S if self.lack_of(entry) else 0.0
        )

    def lack_of(self, entry: Entry) -> str:
        """Return why a machine would not help now, and what it would need; empty if it would help."""
        if entry.rounds_out:
            return _suspension_reason(entry)
        if not 0 < entry.up_mbps < self.needed_mbps:
            return _idle_reason(entry) if entry.was_idle else ""
        return (
            f"with its {entry.slower_direction} of {entry.up_mbps:.3g} Mbit/s, this machine would slow the run down. "
            f"Beside the present contributors it needs {math.ceil(self.needed_mbps)} Mbit/s, and maybe less when more "
            "have come"
        )

    def dismissal_of(self, applicant: Applicant) -> str:
        """Return why a machine should give up its seat; empty if it may stay."""
        entry = self._entries.get(_key(applicant))
        return entry.dismissal if entry is not None and entry.seat else ""

    def dismiss(self, now: float, entry: Entry, reason: str) -> None:
        """Ask a machine to leave after its round. It keeps its credit, and its number in the queue."""
        if not entry.dismissal:
            entry.dismissal = reason
            entry.dismissed_at = now
            if entry.limit_mbps or entry.was_idle:
                entry.limited_s = _next_limit_s(entry)
            self.changed = True

    def dismiss_suspended(self, now: float, entry: Entry, *, may_pass: bool) -> None:
        """Ask a suspended machine to leave. Unless its fault may pass, it stays out twice as long as before."""
        if not may_pass:
            entry.rounds_out = min(LONGEST_SUSPENSION, max(entry.rounds_out, 2 * entry.banned_rounds))
            entry.banned_rounds = entry.rounds_out
        self.dismiss(now, entry, _suspension_reason(entry))

    def end_round(self) -> None:
        """The run has committed a round, which shortens each suspension."""
        for entry in self._entries.values():
            if entry.rounds_out:
                entry.rounds_out -= 1
                self.changed = True

    def free_idle_seats(self, now: float) -> None:
        """The run is full: free as many seats that earn nothing as machines wait."""
        leaving = sum(bool(entry.dismissal) and now - entry.dismissed_at < LEAVING_S for entry in self.seated)
        idle = [entry for entry in self.seated if not entry.dismissal and entry.idle_rounds >= IDLE_ROUNDS]
        idle.sort(key=attrgetter("idle_rounds"), reverse=True)
        for entry in idle[: max(0, self.waiting - leaving)]:
            entry.was_idle = True
            self.dismiss(now, entry, _idle_reason(entry))

    def displace(self, now: float) -> None:
        """The run is full: free the seat of its slowest machine if a clearly faster one waits."""
        settled = [entry for entry in self.seated if not entry.dismissal and not _has_tenure(now, entry)]
        first = next((entry for entry in self._entries.values() if entry.place == 1), None)
        is_freeing = any(entry.dismissal and now - entry.dismissed_at < LEAVING_S for entry in self.seated)
        if first is None or not settled or is_freeing or now - self._displaced_at < DISPLACING_S:
            return
        slowest = min(settled, key=attrgetter("speed"))
        if _believed_speed(now, first) > CLEARLY_FASTER * slowest.speed:
            self._displaced_at = now
            self.dismiss(now, slowest, "all seats are taken, and a clearly faster machine waits")

    def knows(self, applicant: Applicant) -> bool:
        """Whether a machine was admitted before. It needs no open line to return."""
        entry = self._entries.get(_key(applicant))
        return entry is not None and entry.was_admitted

    def account_named(self, name: str) -> str:
        """Return the account that has a public name; empty if none has."""
        return self._names.get(folded(name), "")

    def waiting_as(self, names: Collection[str]) -> dict[str, str]:
        """Return account -> name for those who wait under these `folded` names, which only an admission reserves."""
        waiting = (entry.applicant for entry in self._entries.values() if not entry.seat)
        return {applicant.account: applicant.name for applicant in waiting if folded(applicant.name) in names}

    def name_refusal(self, applicant: Applicant) -> str:
        """Return why a machine cannot have its name; empty if it can."""
        taken = self._taken_as(applicant)
        if not taken:
            return ""
        return (
            f"somebody else is called {taken} here. Choose another --name, or name the key file of that "
            "account with --account"
        )

    def ask(self, now: float, applicant: Applicant) -> Admitted | Queued | Refused:
        """Answer a machine that wants a ticket."""
        if refusal := self.name_refusal(applicant):
            return Refused(refusal)
        entry = self._entries.get(_key(applicant))
        if entry is None:
            if self._unadmitted >= MAX_WAITING:
                return Refused(f"{MAX_WAITING:,} machines wait already", final=False)
            if self._sources[applicant.source] >= MAX_PER_SOURCE:
                return Refused(f"{MAX_PER_SOURCE} machines with this address wait already", final=False)
            entry = self._entries[_key(applicant)] = Entry(applicant, self._next_number, now)
            self._next_number += 1
            self._unadmitted += 1
            self._sources[applicant.source] += 1
            self.changed = True
        if entry.seat:
            return Refused(entry.dismissal, final=False) if entry.dismissal else Admitted(entry.seat)
        known = entry.applicant
        entry.applicant = replace(
            applicant,
            source=known.source,
            up_mbps=applicant.up_mbps or known.up_mbps,
            down_mbps=applicant.down_mbps or known.down_mbps,
        )
        self.changed |= entry.applicant != known
        entry.heard_at = now
        if now - entry.dismissed_at > entry.limited_s:
            entry.limit_mbps = 0.0
            entry.was_idle = False
        if entry.dismissal and now - entry.dismissed_at > LONGEST_LIMIT_S:  # its card may be free again
            entry.earned_speed = 0.0
        if lack := self.lack_of(entry):
            return Refused(lack, final=False)
        if not entry.place:  # the next look finds its true place
            self.waiting += 1
            entry.place = self.waiting
        if entry.place > self._free:
            return Queued(entry.place, (entry.place - self._free) * self._turn_s(now))
        return self._admit(now, entry, applicant)

    def _taken_as(self, applicant: Applicant) -> str:
        """Return another account's name that is or looks like the applicant's; empty if there is none."""
        if holder := self.account_named(applicant.name):
            return "" if holder == applicant.account else applicant.name
        for skeleton in skeletons(applicant.name):
            name = self._look_alikes.get(skeleton, "")
            if self._names.get(name, applicant.account) != applicant.account:
                return self._spellings[name]
        return ""

    def reserve(self, name: str, account: str) -> None:
        """Give a name to an account that this door or another has admitted, unless one has it already."""
        key = folded(name)
        if key in self._names:
            return
        self.changed = True
        self._names[key] = account
        self._spellings[key] = name
        for skeleton in skeletons(name):
            self._look_alikes.setdefault(skeleton, key)
        if len(self._names) > MAX_REMEMBERED:
            oldest = next(iter(self._names))
            del self._names[oldest]
            for skeleton in skeletons(self._spellings.pop(oldest)):
                if self._look_alikes.get(skeleton) == oldest:
                    del self._look_alikes[skeleton]

    def _admit(self, now: float, entry: Entry, applicant: Applicant) -> Admitted:
        tags = (hashlib.blake2b(f"{applicant.machine}{turn}".encode(), digest_size=2).hexdigest() for turn in count())
        names = (str(MachineName(self._name, applicant.name, self._timeline, tag)) for tag in tags)
        entry.seat = next(name for name in names if name not in self._seats)
        entry.was_admitted = True
        entry.has_come = False
        entry.seated_at = now
        entry.dismissal = ""
        entry.rounds = 0
        entry.idle_rounds = 0
        entry.has_stood_by = False
        self._seats.add(entry.seat)
        self.reserve(applicant.name, applicant.account)
        self._admissions.append(now)
        self.changed = True
        return Admitted(entry.seat)

    def _turn_s(self, now: float) -> float:
        """Return the time from one admission to the next, as the last ones suggest."""
        recent = self._admissions
        if len(recent) < 4:
            return max(FIRST_TURN_S, now - (recent[-1] if recent else self._opened_at))
        return (now - recent[0]) / (len(recent) - 1)

    def look(self, now: float, room: int, present: Collection[str], banned: Collection[str] = ()) -> None:
        """Take the state of the run, and number the queue anew.

        Args:
            room: how many more machines the run can take now.
            present: the names of the machines that are in the run, or connect to it.
            banned: accounts, whose machines lose their seats and places.
        """
        for entry in self._entries.values():
            if entry.seat in present:
                entry.heard_at = now
                entry.has_come = True
            elif entry.seat and (entry.dismissal or now - entry.heard_at > ARRIVAL_S):
                entry.seat = ""
                if not entry.has_come:  # or it could take the next free seat for ever
                    entry.number = self._next_number
                    self._next_number += 1
                self.changed = True
        kept = [one for one in self._entries.values() if _is_kept(now, one) and one.applicant.account not in banned]
        kept = sorted(kept, key=attrgetter("number"))[-MAX_REMEMBERED:]
        self.changed |= len(kept) != len(self._entries)
        self._entries = {_key(one.applicant): one for one in kept}
        self._seats = {one.seat for one in kept if one.seat}
        self._sources = Counter(one.applicant.source for one in kept if not one.was_admitted)
        self._unadmitted = self._sources.total()
        self._free = max(0, room - sum(seat not in present for seat in self._seats))
        self.waiting = 0
        for entry in sorted(kept, key=partial(_rank, now)):
            is_heard = self._is_heard(now, entry) or now - self._opened_at < REOPENING_S
            is_present = is_heard and not entry.seat and not self.lack_of(entry)
            self.waiting += is_present
            entry.place = self.waiting if is_present else 0


def _next_limit_s(entry: Entry) -> float:
    return min(LONGEST_LIMIT_S, 2 * entry.limited_s or KEEP_PLACE_S)


def _suspension_reason(entry: Entry) -> str:
    rounds = "the next round" if entry.rounds_out == 1 else f"{entry.rounds_out:,} more rounds"
    return f"this machine is suspended for {rounds}, because {entry.fault}"


def _idle_reason(entry: Entry) -> str:
    hours = (entry.limited_s if entry.dismissal else _next_limit_s(entry)) / 3600
    return (
        f"this machine has earned no credit in {entry.idle_rounds} rounds while others waited, so it may try again "
        f"after {'an hour' if hours == 1 else f'{hours:g} hours'}"
    )


def _has_tenure(now: float, entry: Entry) -> bool:
    has_overstated = entry.rounds >= IDLE_ROUNDS and 0 < OVERSTATED * entry.earned_speed < entry.claimed_speed
    return now - entry.seated_at < TENURE_S and (entry.relative_work >= USUAL_WORK or not has_overstated)


def _believed_speed(now: float, entry: Entry) -> float:
    has_stayed_away = entry.was_admitted and not entry.has_come and now - entry.seated_at < TENURE_S
    return 0.0 if has_stayed_away else entry.speed


def _rank(now: float, entry: Entry) -> tuple[bool, int]:
    """Return what orders the queue before the numbers do. A machine that restarts within its tenure comes first."""
    has_tenure = entry.has_come and not entry.dismissal and _has_tenure(now, entry)
    return not has_tenure, -round(math.log(1 + _believed_speed(now, entry), SPEED_CLASS))


def _key(applicant: Applicant) -> tuple[str, str]:
    return applicant.account, applicant.machine


def _is_kept(now: float, entry: Entry) -> bool:
    return now - entry.heard_at <= (KEEP_NUMBER_S if entry.was_admitted else KEEP_PLACE_S)
