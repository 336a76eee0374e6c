"""Each account's credit for the steps that are part of the model, kept up to date decision by decision.

The rule is that of `tessera shares`: tokens times the stage's part of the model. Steps that a rollback or a resume has
given up earn nothing, a convicted machine forfeits its work from the round that was proven wrong, and a liar all of it.
Only the totals are kept. When steps cease to count, or count again, their decisions are read once more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from pydantic import TypeAdapter

from actors.steps.consensus.contributors import public_name
from actors.steps.consensus.decision import Decision
from actors.steps.shared.held_layers import group_of
from orchestrator.audit.shares.division import stage_costs
from orchestrator.audit.verification.contributions import credited_tokens
from orchestrator.config.shares import SharesConfig
from orchestrator.ledger.proofs.convictions import first_forfeited
from orchestrator.open_run.public_page.segments import start_id
from orchestrator.telemetry.records.genesis import Genesis

FOUNDERS = "founders"
"""The one account of all machines that are not those of contributors."""
UNITS = 10**9
"""The parts of a token in which credit is counted. With whole numbers, what was added can be taken back exactly."""
Read = Callable[[str, int], Iterable[Decision]]
"""Returns the decisions of a segment, given the id of its start and its number."""


@dataclass
class Account:
    """The work of one person's machines."""

    name: str
    tokens: int = 0
    """The tokens that have passed its stages."""
    credit: int = 0
    """In `UNITS`."""


@dataclass
class Segment:
    """Tells whether a file of decisions has to be read again."""

    first_slot: int
    last_slot: int
    lowest: int
    highest: int
    """The lowest and the highest commit to which its decisions lead."""


@dataclass
class Start:
    """One start of the run: its first one, or a resume."""

    id: str
    first_timeline: int
    costs: list[int]
    """The credit for a token in each stage."""
    segments: list[Segment] = field(default_factory=list)
    forfeits: dict[str, tuple[int, str]] = field(default_factory=dict)
    """Peer id of a removed machine -> the commit after which it earns nothing, and its account."""

    @property
    def last_slot(self) -> int:
        """That of its newest decision; 0 without one."""
        return self.segments[-1].last_slot if self.segments else 0


@dataclass
class Branch:
    """The steps from a start or a rollback until the next one."""

    start: int
    timeline: int
    parent: int | None
    origin: int
    """The commit of the parent with which it begins."""
    limit: int
    """Its steps up to this commit are part of the model."""
    first_slot: int = 0
    last_slot: int = 0
    steps: list[tuple[int, int]] = field(default_factory=list)
    """The ranges of steps, from 0 and without their ends, whose work its decisions prove."""


@dataclass
class Standings:
    """Takes proven decisions in order. After an error of `read`, it must not be used any more."""

    starts: list[Start] = field(default_factory=list)
    branches: list[Branch] = field(default_factory=list)
    accounts: dict[str, Account] = field(default_factory=dict)
    tokens: int = 0
    """The tokens on which the model was trained."""

    @property
    def commit(self) -> int:
        """The model's newest commit."""
        return self.branches[-1].limit if self.branches else 0

    def begin(self, genesis: Genesis, read: Read) -> None:
        """The run starts or is resumed."""
        checkpoint = genesis.settings.get("checkpoint", {})
        start = start_of(genesis)
        self.starts.append(start)
        commit = checkpoint.get("resume_commit")
        timeline = checkpoint.get("resume_timeline") or 0
        earlier = [(one.timeline, number) for number, one in enumerate(self.branches) if one.timeline <= timeline]
        parent = max(earlier)[1] if earlier and commit is not None else None
        self._branch(start.first_timeline, parent, commit or 0, read)

    def add(self, decision: Decision, segment: int, read: Read) -> None:
        """Take the next decision of the newest start, which is in the segment with this number."""
        start = self.starts[-1]
        if new := decision.rollbacks[self.branches[-1].timeline - start.first_timeline :]:
            timeline = start.first_timeline + len(decision.rollbacks)
            self._branch(timeline, len(self.branches) - 1, min(commit for _, commit in new), read)
        self._follow_removals(decision, read)
        branch = self.branches[-1]
        branch.first_slot = branch.first_slot or decision.slot
        branch.last_slot = decision.slot
        branch.limit = decision.step
        if segment == len(start.segments):
            start.segments.append(Segment(decision.slot, decision.slot, decision.step, decision.step))
        last = start.segments[-1]
        last.last_slot = decision.slot
        last.lowest = min(last.lowest, decision.step)
        last.highest = max(last.highest, decision.step)
        if (record := decision.record) is not None and decision.has_details:
            follows = bool(branch.steps) and branch.steps[-1][1] == record.step
            branch.steps.append((branch.steps.pop()[0] if follows else record.step, record.commit))
            self._count(start, decision, 1)

    def missing_steps(self) -> list[tuple[int, int]]:
        """Return first and last of each range of the model's steps, from 1, for which nobody is credited."""
        ranges = ((first, min(end, one.limit)) for one in self.branches for first, end in one.steps)
        missing = []
        reached = 0
        for first, end in [*sorted(one for one in ranges if one[0] < one[1]), (self.commit, self.commit)]:
            if first > reached:
                missing.append((reached + 1, first))
            reached = max(reached, end)
        return missing

    def _branch(self, timeline: int, parent: int | None, origin: int, read: Read) -> None:
        """Begin a branch. From now on, exactly the steps that lead to it count."""
        limits = {}
        ancestor = parent
        limit = origin
        while ancestor is not None:
            limits[ancestor] = limit
            limit = min(limit, self.branches[ancestor].origin)
            ancestor = self.branches[ancestor].parent
        for number, branch in enumerate(self.branches):
            limit = limits.get(number, 0)
            for decision in self._decisions(branch, min(limit, branch.limit), max(limit, branch.limit), read):
                self._count(self.starts[branch.start], decision, 1 if limit > branch.limit else -1)
            branch.limit = limit
        self.branches.append(Branch(len(self.starts) - 1, timeline, parent, origin, origin))

    def _follow_removals(self, decision: Decision, read: Read) -> None:
        """Take back what convicted machines and liars forfeit, and return it after a pardon."""
        start = self.starts[-1]
        known = start.forfeits
        commits = {
            peer: known[peer][0] if peer in known else first_forfeited(decision, peer) for peer in decision.convicted
        }
        commits |= dict.fromkeys(decision.liars_removed, 0)
        forfeits = {peer: (commit, _account_of(decision, peer)) for peer, commit in commits.items()}
        if not (changed := forfeits.items() ^ known.items()):
            return
        since = min(commit for _, (commit, _) in changed)
        for branch in (one for one in self.branches if self.starts[one.start] is start):
            for earlier in self._decisions(branch, since, branch.limit, read):
                start.forfeits = known
                self._count(start, earlier, -1)
                start.forfeits = forfeits
                self._count(start, earlier, 1)
        start.forfeits = forfeits

    def _decisions(self, branch: Branch, after: int, until: int, read: Read) -> Iterator[Decision]:
        """Yield the decisions of a branch that lead to commits above one, up to another."""
        start = self.starts[branch.start]
        for number, one in enumerate(start.segments if after < until else ()):
            has_slots = one.first_slot <= branch.last_slot and branch.first_slot <= one.last_slot
            if has_slots and one.highest > after and one.lowest <= until:
                for decision in read(start.id, number):
                    if branch.first_slot <= decision.slot <= branch.last_slot and after < decision.step <= until:
                        yield decision

    def _count(self, start: Start, decision: Decision, sign: int) -> None:
        record = decision.record
        if record is None or not record.tokens or not decision.has_details:
            return
        self.tokens += sign * record.tokens
        for key, earned in earnings(start, decision):
            account = self.accounts.setdefault(key, Account(FOUNDERS))
            if key != FOUNDERS and sign > 0:
                account.name = earned.name
            account.tokens += sign * earned.tokens
            account.credit += sign * earned.credit


def start_of(genesis: Genesis) -> Start:
    """Return a start of the run that has no decision yet."""
    rule = TypeAdapter(SharesConfig).validate_python(genesis.all_settings["shares"])
    costs = [round(cost * UNITS) for cost in stage_costs(genesis, rule)]
    return Start(start_id(genesis), genesis.settings.get("checkpoint", {}).get("first_timeline", 0), costs)


def earnings(start: Start, decision: Decision) -> Iterator[tuple[str, Account]]:
    """Yield for each machine that has worked in a decision's steps the key of its account, and what it has earned."""
    record = decision.record
    if record is None or not record.tokens or not decision.has_details:
        return
    work = decision.work
    each = credited_tokens(record, work)
    for member in decision.members:
        peer = member.peer_id
        if not work.get(peer) or (peer in start.forfeits and record.commit > start.forfeits[peer][0]):
            continue
        tokens = len(work[peer]) * each
        credit = tokens * start.costs[record.stages[member.name]]
        yield _account_of(decision, peer), Account(public_name(member.name), tokens, credit)


def _account_of(decision: Decision, peer: str) -> str:
    return group_of(decision, peer) if peer in decision.contributors else FOUNDERS
