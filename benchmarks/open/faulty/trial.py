"""One run of a scene, with or without a bug."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, field

from actors.run_events.checks import WorkDisputed
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.open_run.trust.events import WorkLeftOut
from benchmarks.open.faulty.outcome import Figure, Outcome, published_figures, shared, summed_figures
from benchmarks.open.faulty.scenes import Scene
from benchmarks.open.faulty.worlds import LabWorld, WatchedWorld
from tests.worlds.faulty.bugs import TENSORS
from tests.worlds.faulty.sender import FaultySender
from tests.worlds.trace import Violation

FREE_ROUNDS = 3
JUDGED_ROUNDS = 5
LONGEST_ROUND = 8
"""A run has stalled if a round takes this many times as long as usual."""
NEXT_PLANS = 0.2
"""Courses are compared after this share of the next round, when its first plans show what the leader has concluded."""


@dataclass
class Trial:
    """Plays the rounds of a scene.

    Args:
        scene: what happens.
        world: a new one of that scene, which is used up.
        sender: the subject's bug; None for the control.
        judged_rounds: those after the free ones.
        log: takes a line for each round and each event.
    """

    scene: Scene
    world: WatchedWorld
    sender: FaultySender | None = None
    judged_rounds: int = JUDGED_ROUNDS
    log: list[str] | None = None
    courses: list[int] = field(default_factory=list)
    """The world's `course` after each round, once the bug has had the time of a whole round to show."""

    def run(self, known: Container[int] = ()) -> Outcome | None:
        """Return the outcome; None as soon as the run has taken a known course, which is the last of `courses`."""
        world = self.world
        assert world.subject is not None
        if self.sender is not None:
            world.faults.liars[world.subject.name] = self.sender
            world.excuse(world.subject)
            if self.sender.bug.message is GradientSlice and self.sender.bug.path == TENSORS:
                world.invariants.model.has_wrong_parts = True  # only checks find those; see the threat model
        try:
            return self._play(known)
        except Violation as violation:
            return Outcome(broken=violation.what[:200])

    def _play(self, known: Container[int]) -> Outcome | None:
        world = self.world
        usual_s = world.rounds[-1][0] - world.rounds[-2][0]
        first_round = len(world.rounds)
        first_event = len(world.published)
        self.scene.begin(world)
        for number in range(FREE_ROUNDS + self.judged_rounds):
            told = len(world.published)
            record = world.next_round(LONGEST_ROUND * usual_s)
            self._describe(record, told)
            if number == FREE_ROUNDS - 1:
                first_judged_event = len(world.published)
                sums_before = world.true_sums.copy()
            world.run(NEXT_PLANS * usual_s)
            if self.sender is None or world.now >= self.sender.first_strike_at + usual_s:
                self.courses.append(world.course)
                if world.course in known:
                    return None
        rounds = world.rounds[first_round + FREE_ROUNDS - 1 :]
        records = [decision.record for _, decision in rounds[1:] if decision.record]
        seconds = rounds[-1][0] - rounds[0][0]
        return self._outcome(records, seconds, first_event, first_judged_event, world.true_sums - sums_before)

    def _outcome(
        self,
        records: list[CommitRecord],
        seconds: float,
        first_event: int,
        first_judged_event: int,
        true_sums: Counter[str],
    ) -> Outcome:
        world = self.world
        assert world.subject is not None
        own = world.subject.name
        healthy = {node.name for node in world.nodes.values()} - {own}
        homes = healthy & {node.name for node in world.contributors}
        judged_events = world.published[first_judged_event:]
        left_out = {event.participant for event in judged_events if isinstance(event, WorkLeftOut)}
        for record in records:
            left_out |= healthy - record.stages.keys()
            left_out |= {name for name in homes if not record.work.get(name)}
        disputes = [event for event in world.published[first_event:] if isinstance(event, WorkDisputed)]
        disputed = healthy & {name for dispute in disputes for name in (dispute.name, *dispute.others)}
        figures = published_figures(records)
        figures["healthy members in disputes"] = Figure(len(disputed), 1)
        if isinstance(world, LabWorld):
            figures |= summed_figures(records, true_sums)
            figures["free seats"] = Figure(world.free_seats(), world.setup.stages - 1)  # each open stage rounds
            figures["needed Mbit/s"] = shared(world.needed_mbps())
        return Outcome(
            tokens_per_s=sum(record.tokens for record in records) / seconds,
            credit={name: sum(len(record.work.get(name, ())) for record in records) for name in homes},
            own_credit=sum(len(record.work.get(own, ())) for record in records),
            left_out=frozenset(left_out & healthy),
            figures=figures,
            suspended_rounds=sum(not record.work.get(own) for record in records),
        )

    def _describe(self, record: CommitRecord, told: int) -> None:
        if self.log is None:
            return
        counts = {name.partition("-")[0]: len(indices) for name, indices in sorted(record.work.items())}
        work = " ".join(f"{name.removeprefix('door_')}:{count}" for name, count in counts.items())
        self.log.append(f"{record.seconds:.0f} s, work {record.work_seconds:.0f} s, {record.tokens} tokens; {work}")
        sentences = Counter(event.sentence for event in self.world.published[told:])
        self.log += [f"    {count} x {sentence[:200]}" for sentence, count in sentences.most_common(8)]
