"""Runs the step protocol's work on one device of a participant, by calling its `StageEngine`.

A *job* is a pass over one microbatch. An *operation* is any other work: exporting the gradient, applying an update, and
saving or loading state. `ShardProcess` passes both to `Shard`. Two kinds of steps update no weights: one that
*calibrates* collects sums for the codec, and one that *scores* rates preference pairs with the reference model.
"""

from __future__ import annotations

import dataclasses
import math
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from actors.interface.counted_tokens import columns_in, loss_scale, split_labels
from actors.interface.fault_schedule import Lie
from actors.interface.seal_terms import seal_terms
from actors.interface.spec import ParticipantSpec
from actors.limits.upload_meter import upload_meter
from actors.shards.engine_interface import (
    Array,
    Arrays,
    BalancingEngine,
    CalibratingEngine,
    EvaluatingEngine,
    PairEngine,
    RoundEngine,
    ShardEngine,
)
from actors.shards.extension import PARAMETER, ReadParameters
from actors.shards.kept_gradients import KeptGradients
from actors.shards.operations import UPDATES, Answer, Operation, SnapshotFailed
from actors.shards.part_errors import PartErrorWatch
from actors.shards.recompute import TwinEngine, recompute
from actors.shards.storage.part_saver import PartSaver, describe, finalize_parts, load_checkpoint
from actors.shards.storage.shared_reads import SharedReads
from actors.shards.storage.state_saver import StateSaver, fetched_state, snapshot_folder, spill_folder
from actors.shards.wrong_work import WrongWork
from actors.steps.averaging.formats import rounding_to
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import Float32, KeptGradient, as_checksum, sum_of_squares
from actors.steps.shared.shard_jobs import COUNTED, Job, JobKind, NotFinite, Purpose
from checkpoint.format.errors import CheckpointError, DivergedError, StoreError
from sharding.codecs.by_token import sending_ranks
from sharding.codecs.gradient_layout import gradient_layout
from sharding.finite import InputNotFiniteError, Origin, are_finite
from sharding.plan.named_sums import NamedSums
from sharding.plan.pairs import NO_TALLY, REFERENCE_LOSS
from sharding.plan.partition import trained_parameters

if TYPE_CHECKING:
    from actors.shards.direct.rank import DirectRank
    from sharding.engine.engine import StageEngine
    from sharding.engine.exported_part import ExportedPart
HASH_AT_ONCE = 1 << 21
"""Stages with fewer trained parameters are hashed with the update: that takes less time than another operation."""


def _saves_from_one_card(spec: ParticipantSpec, engine: ShardEngine) -> bool:
    """Whether snapshots and checkpoints copy the same tensors off a single GPU.

    With local steps, a snapshot's are in the machine's memory. An EMA or an optimizer with modes gives checkpoints
    other weights.
    """
    is_on_one_card = spec.local.world_size == 1 and engine.device != "cpu"
    return is_on_one_card and not spec.averaging.has_local_steps and engine.evaluation is None


class Shard:
    """Turns the step protocol's jobs and operations into calls of one device's engine.

    `compute` runs a pass, and `execute` any other operation. They are called one at a time and in order. Slow writes
    and hashes are only begun by `execute`. Other threads then wait for them in `finish`, while training goes on. So
    whatever they still have to read is copied before the engine changes it, which the methods named `detach` do.

    An ordinary step is `compute` for each pass, `ExportGradient`, and `ApplyUpdate`. These situations differ:

    - A stage's only replica has nothing to average, so its gradient stays on the device (`_kept`).
    - With direct links, the gradient stays there too, and `_direct` averages it (`AverageGradient`).
    - With local steps, `InnerStep`s update the weights within a round, and the export is the round's change of weights.
    - With preference pairs, `_compute_pairs` takes the place of `_compute`.
    - In a run with spot checks, `Recompute` repeats another replica's pass, and passes measure their inputs (`_twin`).
    - With several ranks, each saves and loads its own slices of the state (`_own`), and rank 0 answers for all.

    `_wrong_work` injects faults, and changes nothing until a `Cheat` arrives.

    Args:
        spec: the participant.
        rank: the number of this device among the participant's devices.
        engine: computes the stage.
        direct: its direct links, if it has any.
    """

    def __init__(self, spec: ParticipantSpec, rank: int, engine: ShardEngine, direct: DirectRank | None = None) -> None:
        self._direct = direct
        self._spec = spec
        self._rank = rank
        self._returns_tensors = rank in sending_ranks(spec.local, spec.codec, spec.model, spec.stage)
        self._engine = engine
        self._steering = engine.steering = spec.steering
        self._weights_apart = schedule_of(spec.train).weights_apart
        self._lock = threading.Lock()
        """Held by the thread that uses the engine."""
        self._seal = seal_terms(spec)
        meter = upload_meter(spec.limits, spec.offered_relay_mbps, spec.folder)
        self._reads = SharedReads(engine) if _saves_from_one_card(spec, engine) else None
        self._saver = PartSaver(engine, self._lock, self._seal, meter, self._reads)
        self._saver.spill_folder = spill_folder(spec)
        self._states = StateSaver(spec, engine, self._lock, rank, self._reads)
        self._own = engine.own_state
        self._kept = KeptGradients(engine)
        # With direct links, a checksum may suffice. Only the protocol knows, so it asks with `HashParameters`.
        self._hashes_at_once = trained_parameters(spec.model, spec.stage) < HASH_AT_ONCE and spec.direct is None
        self._hasher = ThreadPoolExecutor(1, "hash")
        self._hashes: dict[int, Future[str]] = {}
        """The newest hash of the parameters, which may still be running, by the number of its request."""
        self._twin: TwinEngine = engine.checks
        self._calibration: CalibratingEngine = engine.calibration
        self._pairs: PairEngine = engine.pairs
        self.tally = NO_TALLY
        """The margins of the last job; see `Computed`."""
        self._checks = spec.consensus.check_share > 0
        if self._checks:
            self._twin.measures = True
        self._wrong_work = WrongWork()
        self._has_stepped = False
        """Whether the weights have left those of the last commit."""
        self._guard = engine.guard
        self._has_bad_step = False
        """Whether an inner step since the last commit has met a gradient that is not finite."""
        self.not_finite: NotFinite | None = None
        """What this rank has found in the last job; see `Computed`."""
        self.errors = PartErrorWatch(spec)

    @property
    def received(self) -> tuple[float, float]:
        """`Computed.size` and `Computed.turn` of the last job's input; -1 each in a run that does not check work."""
        return (self._twin.received_size, self._twin.received_turn) if self._checks else (-1.0, -1.0)

    @property
    def origin(self) -> Origin | None:
        """`Computed.origin` of the last job."""
        return self._guard.origin if self.not_finite is NotFinite.RESULT and not self.errors.failure else None

    def take_attention_logit(self) -> float:
        """Return the largest attention logit of the last job; 0 if it was not measured."""
        return self._engine.take_attention_logit()

    def take_sums(self) -> NamedSums:
        """Return the named sums of the last job. Only a job that ends a training microbatch here can have any."""
        return self._engine.take_sums()

    def compute(self, job: Job, tensors: Arrays) -> tuple[Arrays, float]:
        """Run a job on this rank's slice of the microbatch; return tensors and loss.

        In forward direction, the labels follow the inputs (see `split_labels`) and are passed on to the last stage.
        Of several ranks that compute the same result, only the first returns its tensors; see `sending_ranks`.
        """
        with self._lock, self._guard.during_pass(is_on=job.tests_values, traces=job.traces_values):
            self.not_finite = None
            outputs: Arrays = ()
            loss = 0.0
            with self.errors.during_pass():
                try:
                    run = partial(self._run, job)
                    outputs, loss = run(tensors) if self._direct is None else self._direct.run(job, tensors, run)
                except InputNotFiniteError:
                    self.not_finite = NotFinite.INPUT
            self._guard.test_result(lambda: math.isfinite(loss) and are_finite(outputs) and not self._has_bad_step)
            if self._guard.has_bad_result or (self.errors.failure and not self.not_finite):
                self.not_finite = NotFinite.RESULT
        return (outputs if self._returns_tensors and not self.not_finite else ()), loss

    def _run(self, job: Job, tensors: Arrays) -> tuple[Arrays, float]:
        """Compute a job under the lock, with the tests of its input and any injected fault around it."""
        # Scores are not encoded, so no engine tests them as it decodes.
        if not self._engine.tests_inputs or self._spec.codec_steps.scores(job.step):
            self._guard.test_input(lambda: are_finite(tensors))
        if job.kind in COUNTED and job.counts:
            self._kept.before_counting((job.step, job.index))
        with self._wrong_work.during_pass(has_stepped=self._has_stepped), self._weights_for(job):
            outputs, loss = (self._compute_pairs if self._spec.train.has_pairs else self._compute)(job, tensors)
        if job.kind is JobKind.WEIGHTS or (job.kind in COUNTED and not self._weights_apart):
            self._engine.finish_weight_gradients((job.step, job.index))
        if job.kind in (JobKind.LOSS, JobKind.EVALUATE):
            loss = self._wrong_work.reported_loss(loss)
        return outputs, loss

    def _weights_for(self, job: Job) -> AbstractContextManager[None]:
        """Let a validation compute with the EMA or the optimizer's evaluation weights, if there are such."""
        if job.purpose is not Purpose.VALIDATE or self._engine.evaluation is None:
            return nullcontext()
        # In fp32, the evaluation weights replace the master weights, which hashes and saves read without the lock.
        wait(self._hashes.values())
        self._detach_states()
        return cast("EvaluatingEngine", self._engine).evaluating()

    def _compute_pairs(self, job: Job, tensors: Arrays) -> tuple[Arrays, float]:
        """Compute a job of a preference tuning. Each pair has the same weight, however many tokens it has."""
        key = (job.step, job.index)
        train = self._spec.train
        scores = self._spec.codec_steps.scores(job.step)
        self.tally = NO_TALLY
        if scores and job.kind is JobKind.BACKWARD:
            self._pairs.count(key)
            return (() if self._spec.stage.embedding else tensors), 0.0
        if job.kind not in (JobKind.LOSS, JobKind.EVALUATE) or (scores and job.kind is JobKind.EVALUATE):
            return self._compute(job, tensors)  # an evaluation in a scoring step checks the codec by next-token loss
        x, labels, _ = split_labels(tensors)
        if scores:
            return self._pairs.score(key, x, labels), REFERENCE_LOSS
        gradient: Arrays = ()
        if job.kind is JobKind.EVALUATE:
            loss = self._pairs.evaluate(key, x, labels)
        else:
            result = self._engine.loss(key, x, labels, len(labels) / train.microbatch_size / train.num_microbatches)
            gradient = result.gradient or ()
            loss = result.loss
        self.tally = self._pairs.tally
        return gradient, loss

    def _compute(self, job: Job, tensors: Arrays) -> tuple[Arrays, float]:
        """Call the engine's pass for a job; return the tensors to send on, and the loss."""
        engine = self._engine
        key = (job.step, job.index)
        if job.kind is JobKind.WEIGHTS:
            return (), 0.0
        if job.kind is JobKind.BACKWARD:
            return engine.backward(key, tensors, count=job.counts) or (), 0.0
        x, labels, counted = split_labels(tensors)
        if job.kind is JobKind.FORWARD:
            return (*engine.forward(key, x, job.purpose is Purpose.TRAIN, labels), *tensors[len(x) :]), 0.0
        train = self._steering.at(job.step).train
        scale = loss_scale(train, job.purpose, labels, counted)
        if job.kind is JobKind.EVALUATE:
            return (), engine.evaluate(x, labels, job.index, columns_in(tensors)) * scale
        # This rank's share of the step's rows, so that the sum over all ranks and microbatches is the mean gradient.
        weight = len(labels) / train.microbatch_size / train.num_microbatches
        result = engine.loss(key, x, labels, weight * scale, count=job.counts, columns_BTW=columns_in(tensors))
        return result.gradient or (), result.loss * scale

    def execute(self, operation: Operation, out: Array | None = None, room: Array | None = None) -> Answer:
        """Carry out an operation in its turn. Those in `WRITES`, and a hash, are only begun: `finish` answers them.

        out: takes an exported gradient.
        room: takes the gradient's quantised bytes, if a GPU rounds it.
        """
        engine = self._engine
        is_update = isinstance(operation, UPDATES)
        with self._lock, self.errors.during_update() if is_update else nullcontext():
            match operation:
                case effects.Discard():
                    self.errors.work_discarded()
                    self._kept.detach()
                    if self._spec.averaging.has_local_steps:  # the moments are forgotten
                        self._detach_moments()
                    engine.discard()
                    self._has_stepped = False
                    self._has_bad_step = False
                    if operation.forgets_moments:
                        cast("RoundEngine", engine).forget_moments()
                case effects.InnerStep(step):
                    self._has_stepped = True
                    self._detach_moments()
                    norm = cast("RoundEngine", engine).inner_step(step)
                    self._has_bad_step |= not math.isfinite(norm or 0.0)
                    if operation.drops_rest:
                        cast("RoundEngine", engine).drop_activations(step)
                case effects.ExportGradient(step, number):
                    # With local steps, the protocol numbers microbatches through the whole round.
                    per_step = self._steering.at(step).train.num_microbatches if self._is_local(step) else 0
                    counted = frozenset(
                        (counted_step - step) * per_step + index for counted_step, index in engine.counted
                    )
                    if operation.stays:
                        kept, has_room = self._links.export(operation)
                        return events.GradientExported(step, number, kept, counted, has_room=has_room)
                    values = self._export(operation, out)
                    exported = self._take_exported()
                    if isinstance(values, KeptGradient):
                        return events.GradientExported(step, number, values, counted)
                    squares = self._squares(values, exported)
                    rounded = self._rounded(exported, operation.rounding, room)
                    return events.GradientExported(step, number, values, counted, squares, rounded)
                case effects.Recompute():
                    spec = dataclasses.replace(self._spec, train=self._steering.newest.train)
                    return recompute(self._twin, spec, self._rank, operation, self._direct)
                case effects.Steer(changes):
                    self._steering = engine.steering = self._steering.after(changes)
                case effects.Cheat(lie):
                    self._wrong_work = self._wrong_work.with_lie(self._twin, Lie(lie))
                    if self._direct is not None:
                        self._direct.gradient_factor = self._wrong_work.gradient_factor
                case effects.ExportState() | effects.SaveSnapshot():
                    self._states.begin(operation)
                case effects.ApplyUpdate(step):
                    self._apply(operation)
                    return events.Applied(step, engine.parameter_hash() if self._hashes_at_once else "")
                case effects.HashParameters(number, is_checksum):
                    self._hashes = {number: self._hasher.submit(self._hash, is_checksum=is_checksum)}
                case effects.AverageGradient():
                    return self._links.average(operation)
                case effects.Lend():
                    return self._links.lend(operation)
                case effects.BorrowAverage():
                    return self._links.borrow_average(operation)
                case effects.ReleaseTensors(handles):
                    for handle in handles:
                        self._links.boundaries.release(handle)
                case effects.LoadState():
                    return self._load_fetched(operation)
                case effects.LoadSnapshot():
                    return self._load_snapshot(operation)
                case effects.LoadInitialState():
                    self._detach()
                    engine.load_initial_state()
                    return events.StateRestored(0, self.hash_of_new_state())
                case effects.FetchCheckpoint():
                    return self._load_checkpoint(operation)
                case effects.SavePart():
                    self._begin_part(operation)
        return None

    @property
    def _links(self) -> DirectRank:
        assert self._direct is not None, "the protocol uses direct links only if the shards have an endpoint"
        return self._direct

    def _hash(self, *, is_checksum: bool) -> str:
        if is_checksum:
            return as_checksum(cast("StageEngine", self._engine).parameter_checksum())
        return self._engine.parameter_hash()

    def _export(self, operation: effects.ExportGradient, out: Array | None) -> Array | KeptGradient:
        """Export what the replicas average in this step: a gradient, calibration sums, scores or a weight change."""
        engine = self._engine
        calibrates = self._spec.codec_steps.calibrates(operation.step)
        export: Callable[..., Array] | None = None
        if calibrates:
            export = self._calibration.export_calibration
        if self._spec.codec_steps.scores(operation.step):
            export = self._pairs.export_scores
        if self._is_local(operation.step):
            self._detach_moments()  # the last inner step may still be open
            export = partial(cast("RoundEngine", engine).export_round, operation.step, operation.length)
        self._take_exported()  # drop an earlier export, so that it is not mistaken for this one
        if operation.alone:
            return self._kept.keep(operation, export)
        return (export or engine.export_gradient)(out)

    def _take_exported(self) -> ExportedPart | None:
        """Return the device's copy of the last export, if the engine has one that can be used."""
        exported = self._engine.take_exported()
        return None if self._wrong_work.changes_exports else exported

    def _rounded(
        self, exported: ExportedPart | None, rounding: effects.PartRounding | None, room: Array | None
    ) -> Array | None:
        """Return the exported part as quantised on the GPU (`GradientExported.rounded`); None if it cannot be."""
        if rounding is None or exported is None or not exported.is_whole:
            return None
        spec = self._spec
        layout = gradient_layout(spec.model, spec.stage, spec.codec).of_length(len(exported.values))
        return rounding_to(spec.averaging.bits).rounded_on_card(exported, layout, rounding, room)

    def _squares(self, part: Array, exported: ExportedPart | None = None) -> float:
        """Return the sum of the squares of an exported part as it leaves; see `GradientExported.squares`."""
        self._wrong_work.exported(part)
        if exported is not None:
            squares = exported.sum_of_squares()
            return squares if self._checks or not math.isfinite(squares) else 0.0
        if self._checks:
            return sum_of_squares(part)
        return 0.0 if are_finite([part]) else math.nan

    def _apply(self, update: effects.ApplyUpdate) -> None:
        pulled = None if self._direct is None else self._direct.values_of(update.average)
        average = self._kept.take(update.average if pulled is None else cast(Float32, pulled))
        self._detach()
        if self._direct is not None:
            self._direct.before_update(update.step, average)
        if self._is_local(update.step):
            assert average is not None
            cast("RoundEngine", self._engine).apply_round(average, update.step, update.length, update.codec_learns)
        else:
            self._engine.apply(average, update.clip_factor, update.step)
        if update.load_signs:
            cast("BalancingEngine", self._engine).move_biases(update.load_signs, update.length)

    def _is_local(self, step: int) -> bool:
        """Whether a round of local steps begins at a step."""
        return self._spec.averaging.has_local_steps and not self._spec.codec_steps.prepares(step)

    def _detach(self) -> None:
        """Finish the hash and copy what is not written yet, because the engine is about to change."""
        wait(self._hashes.values())
        self._has_stepped = False
        self._kept.detach()
        self._saver.detach()
        self._detach_states()
        self._has_bad_step = False
        if self._reads is not None:
            self._reads.forget()
        if self._own is not None:
            self._own.forget_copies()

    def _detach_states(self) -> None:
        self._states.detach()
        if self._direct is not None:
            self._direct.detach()

    def _detach_moments(self) -> None:
        """Copy the moments that are not written yet, because the inner optimizer's state is about to change."""
        self._saver.detach_moments()
        if self._own is not None:
            self._own.forget_copies()

    def finish(self, operation: Operation) -> Answer:
        """Write what `execute` has begun. The engine is free for other operations meanwhile."""
        if self._rank > 0:
            self._finish_own_part(operation)
            return None
        match operation:
            case effects.HashParameters(number) if (hashing := self._hashes.get(number)) is not None:
                return events.ParametersHashed(number, hashing.result())
            case effects.ExportState(commit):
                try:
                    return self._states.provide(operation)
                except (OSError, DivergedError) as error:
                    return events.StateNotExported(commit, str(error))
            case effects.SaveSnapshot():
                try:
                    self._states.save(operation)
                except (OSError, DivergedError) as error:
                    return SnapshotFailed(str(error))
            case effects.SavePart(timeline, commit, part):
                try:
                    return events.PartSaved(timeline, commit, part, self._saver.wait(timeline, commit, part))
                except CheckpointError as error:
                    return events.SaveFailed(timeline, commit, str(error))
            case effects.FinalizeStage(timeline, commit, receipts):
                place = (self._spec.checkpoint.url, timeline, commit)
                stage = self._spec.stage.index
                averages = self._spec.saves_averages(commit, ends_early=operation.ends_early)
                try:
                    receipt = finalize_parts(
                        self._engine, place, stage, receipts, self._seal, averages=averages, moments=operation.moments
                    )
                except Exception as error:  # an error of any store library costs this checkpoint, and nothing else
                    return events.SaveFailed(timeline, commit, describe(error))
                return events.StageFinalized(timeline, commit, receipt)
        return None

    def _finish_own_part(self, operation: Operation) -> None:
        """Wait for what this rank writes. Rank 0 answers for all, also if another one has failed."""
        match operation:
            case effects.ExportState() | effects.SaveSnapshot():
                self._states.wait_for_others(operation)
            case effects.SavePart(timeline, commit, part):
                with suppress(CheckpointError):
                    self._saver.wait(timeline, commit, part)

    def read_parameters(self, call: ReadParameters) -> dict[str, Array]:
        """Return copies of whole parameters on rank 0, and nothing on the others. All ranks must make this call."""
        tensors = {}
        with self._lock:
            for tensor, values in self._engine.named_state(set(call.names)):
                if self._rank == 0:
                    tensors[tensor.name.removeprefix(PARAMETER)] = values.detach().numpy().copy()
        return tensors

    def hash_of_new_state(self) -> str:
        """Return the hash of parameters that were just built or restored; empty if it is left to `HashParameters`.

        With local steps, they are in the machine's memory, and their hash is always compared.
        """
        return self._engine.parameter_hash() if self._hashes_at_once or self._spec.averaging.has_local_steps else ""

    def _load_fetched(self, operation: effects.LoadState) -> Answer:
        self._detach()
        if operation.lender:
            outcome = self._links.borrow_state(operation, self._states.load_from)
        else:
            outcome = self._load_file(operation.commit) or ()
        if isinstance(outcome, events.StateNotLoaded):
            return outcome
        return events.StateLoaded(operation.commit, self._hash(is_checksum=operation.is_checksum), helpers=outcome)

    def _load_file(self, commit: int) -> events.StateNotLoaded | None:
        path = fetched_state(self._spec)
        try:
            self._states.load(path)
        except ValueError as error:
            return events.StateNotLoaded(commit, describe(error).rstrip("."))
        finally:
            if self._rank == 0:
                path.unlink(missing_ok=True)
        return None

    def _load_snapshot(self, operation: effects.LoadSnapshot) -> Answer:
        path = snapshot_folder(self._spec).path(operation.timeline, operation.commit)
        self._detach()
        try:
            self._states.restore(operation.timeline, operation.commit)
        except (ValueError, OSError) as error:
            return SnapshotFailed(f"{path.name} cannot be loaded: {describe(error).rstrip('.')}")
        return events.StateRestored(operation.commit, self.hash_of_new_state())

    def _load_checkpoint(self, operation: effects.FetchCheckpoint) -> Answer:
        spec = self._spec
        timeline = operation.timeline
        commit = operation.commit
        url = operation.url or (spec.checkpoint.resume if operation.first else spec.checkpoint.url)
        self._detach()
        try:
            place = (url, timeline, commit)
            stage = spec.stage.index
            stages = spec.layout.stages
            named = operation.manifest
            keys = operation.keys
            load_checkpoint(self._engine, place, stage, stages, reads=self._rank == 0, named=named, keys=keys)
        except StoreError as error:
            return events.CheckpointUnusable(timeline, commit, f"the store fails: {error}", damaged=False)
        except (MemoryError, OSError) as error:  # a shortage on this machine says nothing about the checkpoint
            return events.CheckpointUnusable(timeline, commit, describe(error), damaged=False)
        except Exception as error:  # for any other reason, this participant cannot use the checkpoint
            return events.CheckpointUnusable(timeline, commit, describe(error))
        return events.StateRestored(commit, self.hash_of_new_state())

    def _begin_part(self, operation: effects.SavePart) -> None:
        part = operation.part
        parts = operation.parts
        has_several_ranks = self._spec.local.world_size > 1
        averages = self._spec.saves_averages(operation.commit, ends_early=operation.ends_early)
        if self._rank == 0 or self._own is not None:
            writer = self._spec.writer_name(parts)
            place = (self._spec.checkpoint.url, operation.timeline, operation.commit)
            self._saver.begin(
                place,
                self._spec.stage.index,
                part,
                parts,
                writer,
                copy=has_several_ranks,
                averages=averages,
                moments=operation.moments,
            )
        elif has_several_ranks:
            self._saver.contribute(part, parts, averages=averages, moments=operation.moments)
