"""The decisions and events of a run of 16 members: made up, with the fields and sizes of real ones."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass

from actors.interface.status import MeshStatus, ParticipantStatus, RunPhase
from actors.run_events.base import RunEvent
from actors.run_events.checkpoints import CheckpointCompleted
from actors.run_events.membership import MemberDied, MemberJoined
from actors.shards.profiler import TIMELINE_EVERY
from actors.steps.consensus.commit_record import CommitRecord, StepProfile, StepTimeline
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import Proof, ProvenDecision

MEMBERS = 16
STAGES = 4
MICROBATCHES = 32
REPLICAS = MEMBERS // STAGES
STEP_S = 1.0
VALIDATE_EVERY = 10
CHECKPOINT_EVERY = 100
OUTAGE_EVERY = 500
SPIKE_EVERY = 7919
OUTAGE_STEPS = 5
TIMELINE = StepTimeline(0.004, "FFFBBBW." * 32, "ss..rrb." * 32)


@dataclass(frozen=True)
class RecordedStep:
    """What a participant learns in one step."""

    record: CommitRecord
    proven: ProvenDecision
    """Its signatures are random bytes: nothing that is measured checks them."""
    events: tuple[RunEvent, ...]
    status: MeshStatus


class RecordedRun:
    """Makes one step after the other, the same ones each time."""

    def __init__(self) -> None:
        self._chance = chance = random.Random(0)
        voters = (Voter(chance.randbytes(32).hex(), 1, f"amber-otter{i}", i % STAGES) for i in range(MEMBERS))
        self._members = tuple(sorted(voters))
        self._stages = {f"amber-otter{i}": i % STAGES for i in range(MEMBERS)}
        self._names = list(self._stages)
        self.step = 0
        """The next one."""

    def next(self) -> RecordedStep:
        """Return the next step."""
        step = self.step
        chance = self._chance
        record = self._record()
        self.step += 1
        ids = tuple(member.peer_id for member in self._members)
        averages = {stage: chance.randbytes(16).hex() for stage in range(STAGES)}
        decision = Decision(
            record.slot, 1, self._members, step + 1, record, averages, ids,
            assignments={member.peer_id: (member.stage,) for member in self._members},
            receipts={number: chance.randbytes(64) for number in range(MEMBERS)},
        )  # fmt: skip
        proof = Proof(1, 0, {number: chance.randbytes(64) for number in range(MEMBERS // 2 + 1)})
        rounds, since = divmod(step, OUTAGE_EVERY)
        away = self._members[rounds % MEMBERS]
        events: list[RunEvent] = []
        if step and step % CHECKPOINT_EVERY == 0:
            events.append(CheckpointCompleted(f"t0000-c{step:010}", 1 << 30, MEMBERS, 1))
        if rounds and since == 0:
            events.append(MemberDied(away.name, away.peer_id, rounds, refused=False, declared_by=record.leader))
        if rounds and since == OUTAGE_STEPS:
            events.append(MemberJoined(away.name, away.peer_id, rounds + 1, returned=True))
        status = self._status(step, away.name if rounds and since < OUTAGE_STEPS else "")
        return RecordedStep(record, ProvenDecision(decision, proof), tuple(events), status)

    def _record(self) -> CommitRecord:
        step = self.step
        chance = self._chance
        names = self._names
        level = 2.0 + 4.0 / math.sqrt(1 + step / 2000)
        hashes = [chance.randbytes(16).hex() for _ in range(STAGES)]
        return CommitRecord(
            step=step,
            commit=step + 1,
            loss=level + chance.gauss(0, 0.05) + 1.5 * (step % SPIKE_EVERY == SPIKE_EVERY - 1),
            grad_norm=0.5 + chance.random(),
            clip_factor=1.0,
            lr=1e-3,
            tokens=MICROBATCHES * 2048,
            seconds=STEP_S * chance.uniform(0.9, 1.1),
            validation_loss=level + 0.05 if step % VALIDATE_EVERY == 0 else None,
            leader=names[0],
            counted={name: list(range(i // STAGES, MICROBATCHES, REPLICAS)) for i, name in enumerate(names)},
            hashes={name: hashes[stage] for name, stage in self._stages.items()},
            throughput={name: chance.uniform(15_000, 20_000) for name in names},
            boundary_bytes={boundary: (1 << 24) + chance.randrange(1 << 20) for boundary in range(STAGES - 1)},
            averaging_bytes=1 << 26,
            control_bytes=300_000 + chance.randrange(10_000),
            sources=names[:2],
            stages=dict(self._stages),
            slot=step + 2,
            view=1,
            work_seconds=0.9 * STEP_S,
            profiles={name: self._profile(names[i - 1]) for i, name in enumerate(names)},
        )

    def _profile(self, sender: str) -> StepProfile:
        part = self._chance.randrange(2000, 2500)  # in tenths of a millisecond, to which real profiles are rounded
        return StepProfile(
            STEP_S, part / 1e4, 2 * part / 1e4, 0.02, 0.01, 0.01, part // 4 / 1e4, part // 5 / 1e4,
            arriving={sender: part // 2 / 1e4}, flops=1e13, peak_flops=4e13, peak_memory=1 << 33,
            timeline=TIMELINE if self.step % TIMELINE_EVERY == 1 else None,
        )  # fmt: skip

    def _status(self, step: int, dead: str) -> MeshStatus:
        participants = tuple(
            ParticipantStatus(
                name, stage, "dead" if name == dead else "active", 4 * stage, 4 * stage + 4, stage == 0,
                stage == STAGES - 1, 10**8, 1 / STAGES, 17_500.0, "", True,
            )
            for name, stage in self._stages.items()
        )  # fmt: skip
        return MeshStatus("soak", RunPhase.TRAINING, step, 0, step, self._names[0], "", participants, (), (), {})
