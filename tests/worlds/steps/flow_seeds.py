"""Flowing rounds of the step protocol alone, with the exact model and seeded faults.

    python -m tests.worlds.steps.flow_seeds [--seeds N] [--first K]

Beside the invariants of every `StepWorld`, nothing is computed twice, no gradient is more than one inner step old, and
a record's trace names the weights that each pass has really met.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from typing import Any

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.round_trace import RoundTrace, Timing
from actors.steps.shared import effects
from actors.steps.shared.setup import ConsensusConfig
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from orchestrator.testing.network import Quality
from sharding.config import AveragingConfig
from sharding.train_config import LostStagePolicy, ScheduleName
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.steps.open_world import Member, OpenStepWorld
from tests.worlds.steps.seeds import play, random_faults, random_glitches
from tests.worlds.steps.world import few_for
from tests.worlds.trace import Trace

FAULTS_S = 30.0


class FlowWorld(OpenStepWorld):
    """It also compares each round's trace with what the shards were told."""

    def __init__(self, *given: Any, **named: Any) -> None:
        self._passes: dict[tuple[str, int, int, bool], tuple[object, int]] = {}
        """(Member, step, microbatch, whether it is the backward pass) -> its round, and the inner step before it."""
        self._stepped: dict[object, list[int]] = {}
        """A process in a round -> its inner steps."""
        self.traces: Counter[bool] = Counter()
        """Whether a round has a trace -> how many."""
        super().__init__(*given, **named)

    def perform(self, node: Member, effect: Any) -> None:
        """Note with which weights each pass is computed."""
        flow = node.core.context.plan.flow
        life = (node.name, node.generation, flow and flow.opening)
        match effect:
            case effects.InnerStep(step) if life in self._stepped:  # else the same event has opened the round anew
                self._stepped[life].append(step)
            case effects.Compute(job) if job.purpose is Purpose.TRAIN and job.kind is not JobKind.WEIGHTS:
                self._note_pass(node, life, job)
        super().perform(node, effect)

    def _note_pass(self, node: Member, life: object, job: Job) -> None:
        stepped = self._stepped.setdefault(life, [])
        key = (node.name, job.step, job.index, job.kind is JobKind.BACKWARD)
        if key in self._passes and self._passes[key][0] == life:
            raise self.violation(f"{node.name} computes microbatch {job.index} of step {job.step} twice")
        self._passes[key] = (life, max(stepped, default=-2))
        if sum(step > self._passes[node.name, job.step, job.index, False][1] for step in stepped) > 1:
            raise self.violation(f"{node.name} counts a gradient that is more than one inner step old")

    def _round_committed(self, record: CommitRecord) -> None:
        assert record.local_steps is not None
        trace = record.local_steps.trace
        self.traces[trace is not None] += 1
        if trace is not None:
            self._check_trace(record, trace)

    def _check_trace(self, record: CommitRecord, trace: RoundTrace) -> None:
        timings = trace.timing_table()
        for name, indices in (*record.work.items(), *trace.uncredited.work.items()):
            stage = self.leader.core.context.decision.assignments[self.named(name).peer][-1]
            for index in indices:
                timing = Timing(int(timings[stage, index]))
                place, column = divmod(index, self.setup.num_microbatches)
                step = record.step + place
                claims = {False: Timing.FORWARD_EARLY in timing}
                if Timing.BACKWARD in timing and stage < self.setup.stages - 1:
                    claims[True] = Timing.BACKWARD_EARLY in timing
                for is_backward, is_early in claims.items():
                    life, met = self._passes[name, step, column, is_backward]
                    if met != max((s for s in self._stepped.get(life, ()) if s < step - is_early), default=-2):
                        raise self.violation(f"the trace of step {step} names other weights of {name} than it had")


def one(seed: int) -> Counter[str]:
    """Run the world of a seed. Returns what was reached. Raises Violation."""
    rng = random.Random(f"flow {seed}")
    founders = rng.choice([(1, 1), (2, 2), (1, 1, 2), (1, 1, 1), (2, 1, 3)])
    interval = rng.choice([2, 4, 6])
    world = FlowWorld(
        seed,
        founders,
        rng.choice([0, 2, 2]),
        quality=Quality(rng.choice([0.005, 0.02, 0.1]), rng.choice([0.0, 0.02, 0.1])),
        trace=Trace(),
        compute_s=rng.choice([0.1, 0.3]),
        averaging=AveragingConfig(
            interval, rng.choice([32, 4 if seed % 2 else 2]), growth=rng.choice([0.0, 1.0]), flowing=True
        ),
        steps=18,
        num_microbatches=rng.choice([1, 2, 6, 9]),
        max_in_flight=rng.choice([1, 3, 8]),
        validate_every=rng.choice([0, 2, 2 * interval + 1]),
        checkpoint_interval=rng.choice([0, 2 * interval]),
        snapshot_interval=1,
        on_stage_lost=LostStagePolicy.WAIT,
        consensus=ConsensusConfig(check_share=rng.choice([0.0, 0.1])),
        schedule=rng.choice(list(ScheduleName)),
        few=few_for(seed),
        max_links=rng.choice([64, 64, 12]),
    )
    world.until(lambda: all(node.core.started for node in world.up()))
    world.contribute(rng.choice([0, 1, 4, 10]))
    names = [node.name for node in world.nodes.values()]
    faults = random_faults(rng, names, FAULTS_S, rng.choice([2, 4, 8])) + random_glitches(seed, names, FAULTS_S)
    reached = play(world, faults, FAULTS_S)
    reached["a round had no trace"] = bool(world.traces[False])
    return +reached


if __name__ == "__main__":
    sys.exit(run_seeds(one, parser(__doc__, 300).parse_args()))
