"""A run of one participant: everything that a step needs goes through the participant itself."""

from __future__ import annotations

import weakref
from dataclasses import replace
from typing import Any

import pytest

from actors.steps.consensus.commit_record import Traffic
from actors.steps.consensus.committed_view import Voter
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import Float32, KeptGradient
from actors.steps.shared.parameter_hashes import has_hash_for_joiner
from actors.steps.shared.shard_jobs import JobKind
from tests.actors.steps.support.parts import SETUP, vector
from tests.actors.steps.support.signatures import PeerSignatures
from tests.worlds.steps.setups import changed_setup

ALONE = Voter("only", 7, "ONLY", 0)


class Alone:
    """A run of `steps` steps. The gradient of its shards is the sum of the counted indices, and twice that."""

    def __init__(self, steps: int, *silent: type, **setup: Any) -> None:
        self.now, self.silent = 0.0, silent
        self.done: list[Any] = []
        self.counted: set[int] = set()
        self.parameters = 0.0
        values = {"stages": 1, "steps": steps, "num_microbatches": 3, "max_in_flight": 2, "max_grad_norm": 0.0, **setup}
        members = (replace(ALONE, generation=0),)
        self.core = StepProtocol(changed_setup(SETUP, **values), ALONE, members, Traffic, PeerSignatures("only"))
        self.tell(events.ShardsReady("0.0", 10, True, gradient_length=2, state_length=5))

    def tell(self, event: events.Event) -> None:
        """Handle an event, and carry out its effects at once."""
        waiting = [event]
        while waiting:
            for effect in self.core.handle(self.now, waiting.pop(0)):
                self.done.append(effect)
                waiting += [] if isinstance(effect, self.silent) else self._answers(effect)

    def _answers(self, effect: effects.Effect) -> list[events.Event]:
        match effect:
            case effects.Compute(job):
                if job.kind is JobKind.LOSS:
                    self.counted.add(job.index)
                return [events.Computed(job, (), float(job.index), 1.0)]
            case effects.ExportGradient(step, number):
                return [events.GradientExported(step, number, self._gradient(), frozenset(self.counted))]
            case effects.ApplyUpdate(step, average, factor):
                self.parameters += factor * float(average[0])
                self.counted.clear()
                return [events.Applied(step, str(self.parameters))]
            case effects.SavePart(timeline, commit, part, _):
                return [events.PartSaved(timeline, commit, part, b"part")]
            case effects.FinalizeStage(timeline, commit, _):
                return [events.StageFinalized(timeline, commit, b"stage")]
            case effects.CommitCheckpoint(timeline, commit, _):
                return [events.CheckpointCommitted(timeline, commit)]
        return []

    def _gradient(self) -> Float32:
        return vector(sum(self.counted), 2 * sum(self.counted))

    def wanted(self, kind: type) -> list[Any]:
        return [effect for effect in self.done if isinstance(effect, kind)]


def test_a_single_participant_commits_every_step_and_finishes() -> None:
    """Microbatches 0, 1 and 2 make a gradient of (3, 6) a step."""
    one = Alone(2)
    assert one.core.finished and one.core.commit == 2 and one.parameters == 6.0
    records = [effect.record for effect in one.wanted(effects.Committed)]
    assert [record.commit for record in records] == [1, 2, 2], "the last one closes the run and keeps the number"
    assert [record.counted for record in records[:2]] == [{"ONLY": [0, 1, 2]}] * 2
    assert [record.loss for record in records] == [1.0, 1.0, None]
    assert records[0].grad_norm == 45.0**0.5
    assert one.wanted(effects.Finished) == [effects.Finished()]
    assert [effect.average.tolist() for effect in one.wanted(effects.ApplyUpdate)] == [[3, 6], [3, 6]]


def test_the_gradient_stays_in_the_shards_and_only_averaging_waits_for_the_hash() -> None:
    one = Alone(2, effects.ExportGradient, effects.ApplyUpdate, max_grad_norm=1.0)
    (export,), kept = one.wanted(effects.ExportGradient), KeptGradient(1, 16.0)
    assert export.alone
    one.tell(events.GradientExported(0, export.number, kept, frozenset(one.counted)))
    assert [(update.average, round(update.clip_factor, 4)) for update in one.wanted(effects.ApplyUpdate)] == [
        (kept, 0.25)
    ]
    one.counted.clear()
    assert has_hash_for_joiner(one.core.context)
    one.tell(events.Applied(0, ""))
    (request,) = one.wanted(effects.HashParameters)
    one.tell(events.ParametersHashed(request.number - 1, "of earlier parameters"))
    assert one.counted == {0, 1, 2} and len(one.wanted(effects.ExportGradient)) == 1
    one.tell(events.ParametersHashed(request.number, "late"))
    one.tell(events.GradientExported(1, export.number + 1, KeptGradient(2, 1.0), frozenset(one.counted)))
    assert one.wanted(effects.Committed)[1].record.hashes == {"ONLY": "late"}


def test_the_only_replica_of_a_large_stage_is_hashed_only_for_a_joiner_and_for_a_while_after_it() -> None:
    one = Alone(9, effects.ApplyUpdate)
    for step in range(2):
        one.counted.clear()
        one.tell(events.Applied(step, ""))
    assert [effect.record.hashes for effect in one.wanted(effects.Committed)][1:] == [{"ONLY": ""}] * 2
    assert not one.wanted(effects.HashParameters)
    has_hash_for_joiner(one.core.context)
    for step, now in ((2, 1.0), (3, 2.0), (4, 3600.0)):
        one.now = now
        one.counted.clear()
        one.tell(events.Applied(step, ""))
        one.tell(events.ParametersHashed(one.wanted(effects.HashParameters)[-1].number, f"of {step + 1}"))
    assert [effect.record.hashes["ONLY"] for effect in one.wanted(effects.Committed)][3:] == ["of 3", "of 4", ""]


def test_an_average_that_no_replica_needs_is_let_go_before_the_next_export() -> None:
    one = Alone(2, effects.ExportGradient)
    one.tell(events.GradientExported(0, 1, vector(3, 6), frozenset(one.counted)))
    average = weakref.ref(one.wanted(effects.ApplyUpdate)[0].average)
    assert len(one.wanted(effects.ExportGradient)) == 2
    one.done.clear()
    assert average() is None


def test_the_gradient_is_clipped_by_the_norm_of_all_stages() -> None:
    """(3, 6) has a norm of 6.708: a clip of 1 leaves a factor of 0.149."""
    one = Alone(1, max_grad_norm=1.0)
    (update,) = one.wanted(effects.ApplyUpdate)
    assert update.clip_factor == pytest.approx(0.1490712, rel=1e-6)
    assert one.wanted(effects.Committed)[0].record.clip_factor == update.clip_factor
    assert one.parameters == pytest.approx(3 * 0.1490712, rel=1e-6)


def test_a_single_participant_writes_its_checkpoints_and_finishes_with_the_last_one() -> None:
    one = Alone(3, checkpoint_interval=2)
    saved = [(effect.timeline, effect.commit, effect.receipts) for effect in one.wanted(effects.CommitCheckpoint)]
    assert saved == [(0, 2, (b"stage",)), (0, 3, (b"stage",))]
    assert one.core.context.saved.newest_checkpoint == (0, 3) and one.core.finished


def test_the_run_waits_for_its_last_checkpoint_and_reports_it() -> None:
    one = Alone(1, effects.SavePart, checkpoint_interval=1)
    assert not one.core.finished and one.core.commit == 1
    assert one.core.context.timeouts.is_running(("save",))
    one.now = 12.0
    one.tell(events.Tick())
    notes = [effect.event.sentence for effect in one.wanted(effects.Notify) if effect.event.kind == "checkpoint"]
    assert notes == ["not all parts of the checkpoint of commit 1 are there (stage 0) (waited 12 s)"]


def test_rebuilt_shards_hold_commit_0() -> None:
    one = Alone(2, effects.ApplyUpdate)
    assert one.core.commit == 0
    one.tell(events.ShardsLost("killed"))
    assert one.core.commit == -1 and not one.core.finished
    one.tell(events.ShardsReady("0.0", 10, True, gradient_length=2, state_length=5))
    assert (one.core.commit, one.core.step) == (0, 1)


def test_a_user_ends_the_run() -> None:
    one = Alone(1, effects.Compute)
    one.tell(events.StopRequested("enough"))
    assert one.core.failed == "enough" and one.wanted(effects.Failed) == [effects.Failed("enough", True)]
    assert one.core.next_deadline() is None
    assert one.core.handle(1.0, events.Tick()) == []
