"""The runs that have made one model, and the steps of each that are part of it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import takewhile

from actors.steps.consensus.proof import ProvenDecision
from checkpoint.format.names import CheckpointId
from orchestrator.audit.shares.stored_runs import StoredRun, StoredRuns
from orchestrator.audit.verification.contributions import Contribution, contributions, parameters_of
from orchestrator.audit.verification.progress import Shown, not_shown
from orchestrator.audit.verification.served_tokens import Members, Served, members_of, served_tokens
from orchestrator.environment.output.ranges import Ranges
from orchestrator.ledger.proofs.proven_run import follow


@dataclass(frozen=True)
class CountedRun:
    """What one run has done for the model, as far as it is proven."""

    stored: StoredRun
    members: Members
    trained: list[Contribution]
    steps: list[tuple[int, int]]
    """First and last of each range, from 1 as the progress counts them."""
    served: Served
    has_signed_settings: bool
    """Votes name their hash, so a run without a proven decision has none."""


@dataclass
class Lineage:
    """All work for one model."""

    runs: list[CountedRun] = field(default_factory=list)
    """The runs that have trained the model, the oldest first; then those that have served it."""
    missing: list[str] = field(default_factory=list)
    """Sentences about work of which there are no records here."""
    left_out: list[StoredRun] = field(default_factory=list)
    """Runs that have resumed from one of these, and whose steps are not in the model."""
    problems: list[str] = field(default_factory=list)
    """Sentences about records that are false."""


def newest_resume(runs: StoredRuns, run: StoredRun) -> StoredRun:
    """Return the latest run that trains on from this one, through any number of resumes; else itself."""
    parents = {one: runs.parent(one) for one in runs if one.trains}
    children = defaultdict(list)
    for child, parent in parents.items():
        children[parent].append(child)
    later = [run]
    for parent in later:
        later += children[parent]
    trained = [run, *(one for one in later[1:] if one.has_steps)]
    continued = {parents[one] for one in trained[1:]}
    return max((one for one in trained if one not in continued), key=lambda one: one.order)


def lineage_of(
    runs: StoredRuns, last: StoredRun, checkpoint: CheckpointId | None = None, shown: Shown = not_shown
) -> Lineage:
    """Follow the resumes back from a run, and add the runs that have served one of them. Raises LedgerError.

    checkpoint: of `last`, with which the model ends; None for all of its steps.
    shown: wraps the decisions of each run.
    """
    lineage = Lineage()
    present = Ranges()
    chain = set[StoredRun]()
    run: StoredRun | None = last
    limit = None if checkpoint is None else checkpoint.commit
    end = max(last.reported_commit, last.resumed.commit if last.resumed else 0) if limit is None else limit
    while run is not None:
        counted = _count(run, lineage, None if checkpoint is None else checkpoint.timeline, limit, shown)
        chain.add(run)
        for first, final in counted.steps:
            for step in range(first, final + 1):
                present.add(step)
        checkpoint = run.resumed
        parent = runs.parent(run)
        if checkpoint is None:
            break
        # A rollback may have returned to a checkpoint before the one with which the run has begun.
        limit = min(one for one in (limit, checkpoint.commit, *(a - 1 for a, _ in counted.steps)) if one is not None)
        if parent is None and limit:
            who = f"run {run.resumed_run}" if run.resumed_run else "the run"
            lineage.missing.append(
                f"No signed records were found of {who}, from whose commit {checkpoint.commit} run "
                f"{run.genesis.run_id} has resumed. If its folder has any, name it, too."
            )
        run = parent
    present.add(0)
    present.add(max(end, present.ranges()[-1][1]) + 1)
    if gaps := present.gaps():
        lineage.missing.insert(
            0, f"Nobody is credited for steps whose work no decision here proves: {ranges_text(gaps)}."
        )
    lineage.runs.reverse()
    for other in sorted(runs, key=lambda one: one.order):
        if other not in chain and (runs.parent(other) in chain or _serves_same_pretrained(other, last)):
            if other.trains:
                lineage.left_out.append(other)
            else:
                _count(other, lineage, None, None, shown)
    for path, why in runs.unreadable.items():
        lineage.missing.append(f"If run {path.parent.name} has worked for this model, that is not counted: {why}")
    return lineage


def _serves_same_pretrained(one: StoredRun, other: StoredRun) -> bool:
    weights = [run.setting("model", "pretrained_hash") for run in (one, other) if not (run.trains or run.resumed)]
    return len(weights) == 2 and bool(weights[0]) and weights[0] == weights[1]


def _count(run: StoredRun, lineage: Lineage, timeline: int | None, limit: int | None, shown: Shown) -> CountedRun:
    """Check a run and add it, with the steps that lead to commit `limit` of a timeline."""
    genesis = run.genesis
    genesis.check()
    decisions = shown(run)
    proven = follow(genesis, decisions)
    members = members_of(genesis, decisions, proven)
    served = served_tokens(run.folders, genesis, members)
    if proven.problem:
        lineage.problems.append(f"Run {genesis.run_id}: {proven.problem}, so nothing after it counts.")
    if proven.has_gap:  # nothing is false, but the shares must not be paid as they are
        lineage.problems[-1] += " Name the folder of a site that was present, too."
        lineage.missing.append(lineage.problems[-1])
    lineage.problems += served.problems
    if not genesis.is_known:
        lineage.missing.append(
            f"The records of run {genesis.run_id} are those of a site that has joined later, and prove no owner."
        )
    if timeline is not None and proven.rollbacks:
        proven = follow(genesis, _Timeline(decisions, timeline - run.first_timeline))
    steps = Ranges()
    abridged = Ranges.of(proven.abridged)  # a guest of a large run does not learn who counted
    for first, number in zip(proven.commits, proven.trained, strict=True):
        if first not in abridged and (limit is None or first + number <= limit):
            for step in range(first, first + number):
                steps.add(step + 1)
    trained = contributions(proven, parameters_of(genesis), limit, earned=True)
    counted = CountedRun(run, members, trained, steps.ranges(), served, proven.decisions > 0)
    lineage.runs.append(counted)
    return counted


@dataclass(frozen=True)
class _Timeline:
    """The decisions of a run before it had more rollbacks than these. A later run may resume from what it gave up."""

    run: Iterable[ProvenDecision]
    rollbacks: int

    def __iter__(self) -> Iterator[ProvenDecision]:
        return takewhile(lambda proven: len(proven.decision.rollbacks) <= self.rollbacks, self.run)


def ranges_text(ranges: Iterable[tuple[int, int]], most: int = 10) -> str:
    """Return `1 to 3, 7`."""
    parts = [f"{first}" if first == last else f"{first} to {last}" for first, last in ranges]
    return ", ".join(parts[:most]) + (f" and {len(parts) - most} more" if len(parts) > most else "")
