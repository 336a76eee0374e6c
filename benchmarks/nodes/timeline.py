"""What happened in one run, and the arithmetic of the time and the steps that it lost. Times are in seconds."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.nodes.workload import MAX_NODES, STEP_WORK_S, ideal_step_s

SETTLING_STEPS = 3
"""A join is over when all nodes have made this many new steps."""
AVERAGED_STEPS = 3
"""Tessera's driver notes commits four times a second, so a normal step is measured over several."""


class EventKind(StrEnum):
    """What happens to a node."""

    KILL = "kill"
    FREEZE = "freeze"
    LAUNCH = "launch"
    """`ray start` begins. It takes processor time from the others, but offers nothing yet."""
    JOIN = "join"
    DRAIN = "drain"
    TERMINATE = "terminate"


LOSSES = (EventKind.KILL, EventKind.FREEZE)


@dataclass(frozen=True)
class Event:
    """Something that the benchmark did to a node."""

    time: float
    kind: EventKind


@dataclass(frozen=True)
class Step:
    """A finished step. After a restart from a checkpoint, a number appears again."""

    time: float
    number: int
    """From 0."""
    workers: int
    """How many nodes computed a part of its batch."""
    loss: float | None = None
    stages: int = 1


@dataclass(frozen=True)
class Span:
    """A time in which no node comes or goes."""

    began: float
    ended: float
    nodes: int

    @property
    def seconds(self) -> float:
        """Its length."""
        return self.ended - self.began


@dataclass
class Timeline:
    """One run from its first step. Time 0 is when the measurement began, with all nodes at work."""

    steps: list[Step]
    events: list[Event] = field(default_factory=list)
    seconds: float = 0.0
    """How long the measurement lasted."""
    busy_share: float = 0.0
    """The load of the machine's processors meanwhile, from 0 to 1."""
    conditions: dict[str, float] = field(default_factory=dict)
    """The options of the benchmark. Runs with different ones cannot be compared."""
    first_nodes: int = MAX_NODES
    max_nodes: int = MAX_NODES
    """The contender uses no more."""
    stages: int = 1
    survivor_restarts: int | None = None
    """How often a node that stayed has lost a process that trained. None if no such process was found."""
    figures: dict[str, float] = field(default_factory=dict)
    """What its part has measured beside the steps."""

    def save(self, path: Path) -> None:
        """Write it as JSON."""
        path.write_text(json.dumps(asdict(self)) + "\n")

    @classmethod
    def load(cls, path: Path) -> Timeline:
        """Read what `save` wrote."""
        stored = json.loads(path.read_text())
        stored["steps"] = [Step(**step) for step in stored["steps"]]
        stored["events"] = [Event(event["time"], EventKind(event["kind"])) for event in stored["events"]]
        return cls(**stored)

    def times_of(self, kind: EventKind) -> list[float]:
        """Return when the events of a kind happened."""
        return [event.time for event in self.events if event.kind == kind]

    def until(self, moment: float) -> Timeline:
        """Return what had happened by a time."""
        steps = [step for step in self.steps if step.time <= moment]
        events = [event for event in self.events if event.time <= moment]
        return replace(self, steps=steps, events=events, seconds=moment)

    def new_steps(self) -> list[Step]:
        """Return the steps without repetitions."""
        found: list[Step] = []
        for step in self.steps:
            if not found or step.number > found[-1].number:
                found.append(step)
        return found

    def normal_step_s(self, workers: int, averaged: int = AVERAGED_STEPS) -> float:
        """Return the median time of a step with this many workers, where no event or restart came between."""
        means = []
        for first in range(len(self.steps) - averaged):
            steps = self.steps[first : first + averaged + 1]
            is_steady = all(step.workers == workers for step in steps)
            is_in_order = all(after.number == before.number + 1 for before, after in pairwise(steps))
            is_hit = any(steps[0].time <= event.time < steps[-1].time for event in self.events if event.kind in LOSSES)
            if is_steady and is_in_order and not is_hit:
                means.append((steps[-1].time - steps[0].time) / averaged)
        return median(means)

    def loss_cost_s(self, lost_at: float) -> float:
        """Return the time from a loss of nodes to the next new step, less a normal step of all nodes.

        A step that the lost node has still helped with does not end the wait, since the pause would come after it.
        """
        later = [step for step in self.new_steps() if step.time > lost_at]
        survivors = self.max_nodes - sum(event.time == lost_at for event in self.events if event.kind in LOSSES)
        count = next(count for count, step in enumerate(later, 1) if step.workers <= survivors)
        return later[count - 1].time - lost_at - count * self.normal_step_s(self.max_nodes)

    def replacement_cost_s(self, lost_at: float) -> float:
        """Return the same if a spare node takes the lost one's place.

        The number of workers then does not tell whether the lost node has helped, so the wait lasts for several steps.
        """
        later = [step for step in self.new_steps() if step.time > lost_at]
        return later[SETTLING_STEPS - 1].time - lost_at - SETTLING_STEPS * self.normal_step_s(self.max_nodes)

    def restart_cost_s(self, lost_at: float) -> float:
        """Return the same up to the next step, new or not. A checkpoint after every step could not save more."""
        resumed = next(step for step in self.steps if step.time > lost_at and step.workers < MAX_NODES)
        return resumed.time - lost_at - self.normal_step_s(MAX_NODES)

    def join_cost_s(self, launched_at: float, step_s: Mapping[int, float] | None = None) -> float:
        """Return the time from the launch of a node until it has settled, less the normal time of the new steps.

        `step_s` has that time for each number of workers. By default it is taken from this whole run.
        """
        new_steps = self.new_steps()
        before = [step for step in new_steps if step.time <= launched_at][-1]
        later = [step for step in new_steps if step.time > launched_at]
        last = [step for step in later if step.workers == MAX_NODES][SETTLING_STEPS - 1]
        workers = [step.workers for step in later if step.time <= last.time]
        step_s = step_s or {count: self.normal_step_s(count) for count in set(workers)}
        normal_s = sum(step_s[count] for count in workers)
        return last.time - before.time - normal_s

    def join_delay_s(self, joined_at: float) -> float:
        """Return the time from a node's arrival to the first step that it helps with, or else to the end."""
        helped = (step.time for step in self.steps if step.time > joined_at and step.workers == MAX_NODES)
        return next(helped, self.seconds) - joined_at

    def steps_done(self, until: float) -> int:
        """Return the number of new steps from time 0 on."""
        return sum(0 < step.time <= until for step in self.new_steps())

    def spans(self, until: float) -> list[Span]:
        """Return the times between arrivals and losses, from time 0 on. A node counts once it has joined Ray."""
        spans = []
        began = 0.0
        nodes = self.first_nodes
        for event in self.events:
            if event.time >= until or event.kind not in (EventKind.JOIN, *LOSSES):
                continue
            if event.time > began:
                spans.append(Span(began, event.time, nodes))
                began = event.time
            nodes += 1 if event.kind == EventKind.JOIN else -1
        return [*spans, Span(began, until, nodes)]

    def ideal_step_s(self, nodes: int) -> float:
        """Return the shortest step that the pace allows while this many nodes are there."""
        return ideal_step_s(min(nodes, self.max_nodes), self.stages)

    def possible_steps(self, until: float) -> float:
        """Return the ideal steps from time 0 on, with every node from its arrival to its loss."""
        return sum(span.seconds / self.ideal_step_s(span.nodes) for span in self.spans(until))

    def credited_steps(self) -> float:
        """Return the new steps. The pace is per stage, so one in fewer stages was less work, and counts less."""
        return sum(step.stages / self.stages for step in self.new_steps() if 0 < step.time <= self.seconds)

    def goodput(self) -> float:
        """Return the share of the possible steps that were made."""
        return self.credited_steps() / self.possible_steps(self.seconds)

    def utilization(self) -> float:
        """Return the share of all nodes' time that went into new steps. A bubble or an odd node lowers it, too."""
        node_seconds = sum(span.seconds * span.nodes for span in self.spans(self.seconds))
        return self.credited_steps() * STEP_WORK_S / node_seconds

    def steps_lost(self) -> int:
        """Return how many steps were repeated or left out."""
        numbers = [step.number for step in self.steps]
        repeated = len(numbers) - len(set(numbers))
        missing = max(numbers) + 1 - len(set(numbers))
        return repeated + missing
