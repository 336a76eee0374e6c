"""What holds in every run of whole participants, whatever faults it has. Every effect is checked before it happens.

Agreement: a promise or a vote is on disk before it is sent, and is never taken back; a slot has one decision, which a
quorum of the view before it accepted.
Work: each stage counts each microbatch of a step exactly once. A process that was cut off learns the records of
the steps that it missed. Only a restarted one may not know them, and tell nobody.
Parameters: only decided steps are applied, and all replicas of a stage hold the same bits. Losses, gradient norms and
parameters are those of a training of the same model in one process. With local steps, parameters and validation losses
are those of `RoundOracle`: they depend on the routes, so no training in one process gives them.

The oracle sees how far each replica has moved when it exports. For each decided round it takes the outer step, in
float64, over just the replicas that the record names, each weighted by the microbatches that the record gives it.
If averages resume, a value may instead be that of an earlier set of exports which had each microbatch once.

In a flowing round, a stage counts each microbatch at most once, and the record says how many are dropped. The applied
average is the clipped mean of the credited exports. Only the chunks with which it has resumed may have other parts.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.steps.consensus.acceptor_state import AcceptorState, Proposal
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import FEWEST_VOTERS
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accepted, Promise
from actors.steps.consensus.timeline import Returns, timeline_of
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects
from orchestrator.testing.home import Condition, Home
from sharding.plan.partition import partition, whole_stage
from sharding.plan.rounds import outer_rule
from sharding.plan.steering import Change
from tests.worlds.runtime.clipped_mean import OrderedAverage, Vector, clipping_limit
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import (
    CountingTokens,
    Reference,
    Values,
    held_out,
    initial_values,
    parameter_shapes,
)
from tests.worlds.steps.invariants import same_summary

TOLERANCE = 1e-5
"""Largest relative difference to the reference, for losses and for parameters."""
ROUNDED_TOLERANCE = {16: 0.03, 8: 0.1, 4: 1.0, 2: 1.0}
"""The same with rounded averages, by their bits. The run drifts away from the reference."""
NEXT_DECISION_S = 30.0
"""A newcomer can make the number of voters even. An absent one then loses its vote within this time."""
MAX_DEAD_S = {Condition.CRASHED: 25.0, Condition.MACHINE_CRASHED: 75.0}
"""A process that is dead for longer has no vote, if steps are committed meanwhile."""
MAX_UNKNOWN_S = 150.0
"""The same for a process that died while the others restarted, so that their mesh has never heard of it."""
MAX_WITHOUT_VOTE_S = 60.0
"""A process that runs without disturbance for longer has a vote."""
NEWS_S = 5.0
"""It hears within this time that it has got one."""


class RoundOracle:
    """Follows the decided rounds of one run.

    Args:
        spec: any participant of the run.
        broken: called with a sentence for each broken invariant.
    """

    def __init__(self, spec: ParticipantSpec, broken: Callable[[str], None]) -> None:
        self._spec = spec
        self._broken = broken
        self._moved: dict[tuple[str, int, frozenset[int]], Values] = {}
        """(Participant, first step of the round, its microbatches) -> its weights at the start, less its own."""
        values = _exact(initial_values(spec.model, whole_stage(spec.model), spec.train.seed))
        self._commits = {(0, 0): (values, {name: np.zeros_like(value) for name, value in values.items()})}
        """(Timeline, commit) -> parameters and outer momentum of the whole model."""
        self._exports: dict[tuple[int, int], list[tuple[frozenset[int], Values]]] = {}
        """(Stage, first step of the round) -> microbatches and movement of each export, the newest first."""
        self._averages: dict[tuple[int, int], list[Values]] = {}
        """The same -> the averages of those that have had each microbatch once."""
        self._last: tuple[CommitRecord, Returns, tuple[Change, ...], Values] | None = None
        """The arguments of the newest outer step."""
        self._attempts: dict[tuple[int, int], list[OrderedAverage]] = {}
        """(Stage, first step of a flowing round) -> the attempts that any replica has begun."""
        self._parts: dict[tuple[str, int, int], Values] = {}
        """Like `_moved`, by the number of microbatches."""
        self._unapplied: set[int] = set()
        """The stages of which no replica has applied the newest flowing round yet."""

    def parameters(self, rollbacks: Returns, commit: int) -> Values | None:
        """Return those of a commit; None if no round ends there."""
        return self._commits.get((timeline_of(rollbacks, commit), commit), (None,))[0]

    def resumed(self, engine: NumpyEngine) -> None:
        """The run begins with what these shards have loaded."""
        values, momenta = self._commits.setdefault((0, engine.commit), ({}, {}))
        values |= _exact(engine.values())
        momenta |= _exact(engine.outer_momenta)

    def exported(self, engine: NumpyEngine) -> None:
        """Shards have exported what they did in a round."""
        size = engine.steering.at(engine.commit).train.num_microbatches
        counted = frozenset((step - engine.commit) * size + index for step, index in engine.counted)
        self._moved[engine.spec.name, engine.commit, counted] = moved = _exact(engine.moved())
        self._parts[engine.spec.name, engine.commit, len(counted)] = moved
        place = engine.stage.index, engine.commit
        self._exports = {one: found for one, found in self._exports.items() if one[1] == engine.commit}
        self._exports.setdefault(place, []).insert(0, (counted, moved))
        covered = set[int]()
        parts = []
        for indices, values in self._exports[place]:
            if covered.isdisjoint(indices):
                covered |= indices
                parts.append((len(indices), values))
        if covered and covered == set(range(-(-len(covered) // size) * size)):
            sums = {name: np.sum([count * values[name] for count, values in parts], 0) for name in moved}
            self._averages.setdefault(place, []).append({name: one / len(covered) for name, one in sums.items()})

    def resumed_average(self, stage: int, step: int, applied: Any) -> bool:
        """Take for each value of a decided average the nearest possible one. Return whether some are earlier ones."""
        found = self._averages.pop((stage, step), [])
        if self._last is None or self._last[0].step != step or len(found) < 2:
            return False
        average = self._last[-1]
        names = list(found[0])
        options_KN = np.array([np.concatenate([one[name].ravel() for name in names]) for one in (average, *found)])
        nearest_N = np.take_along_axis(options_KN, np.abs(options_KN - applied).argmin(0)[None], 0)[0]
        ends = np.cumsum([average[name].size for name in names])
        for name, values in zip(names, np.split(nearest_N, ends[:-1]), strict=True):
            average[name] = values.reshape(average[name].shape)
        self._outer_step(*self._last)
        return not np.allclose(nearest_N, options_KN[0], rtol=TOLERANCE, atol=0.0)

    def attempted(self, stage: int, step: int, attempt: OrderedAverage) -> None:
        """A replica begins to average a flowing round."""
        known = self._attempts.setdefault((stage, step), [])
        if attempt not in known:
            known.append(attempt)

    def clipped_average(self, stage: int, step: int, applied: Any) -> bool:
        """Check the applied average of a flowing round, and take the outer step. Return whether it has resumed."""
        if self._last is None or self._last[0].step != step or stage not in self._unapplied:
            return False
        self._unapplied.remove(stage)
        record, _, _, average = self._last
        attempts = self._attempts.pop((stage, step), [])
        credited = {name: len(work) for name, work in record.work.items() if work and record.stages[name] == stage}
        if not credited and not any(attempt.first_chunk for attempt in attempts):
            return False  # the average stays zero
        found = [
            (self._nearest(step, last, attempts, cut_for, applied), last.first_chunk)
            for last in attempts
            if last.senders == credited or not credited
            # A new leader does not know how the chunks were cut with which it lets a stage resume.
            for cut_for in ({attempt.cut_for for attempt in attempts} if last.first_chunk else {last.cut_for})
        ]
        if not found:
            self._broken(f"step {step}: stage {stage} has never averaged the credited parts {credited}")
            return False
        wanted, first_chunk = min(found, key=lambda option: _error(applied, option[0]))
        is_right = _error(applied, wanted) <= TOLERANCE
        if self._spec.averaging.bits < 32:
            # Rounding errors go by the size of the parts, which may cancel in their mean.
            is_right = float(np.linalg.norm(applied - wanted)) <= self._clipping_limit(step, attempts)
            wanted = np.asarray(applied, np.float64)
        if not is_right:
            self._broken(f"step {step}: the average of stage {stage} is not the clipped mean of {credited}")
        layout = self._spec.layout
        part = partition(self._spec.model, layout.stages, layout.layers_per_stage)[stage]
        for name, shape in parameter_shapes(self._spec.model, part).items():
            values, wanted = np.split(wanted, [math.prod(shape)])
            average[name] = values.reshape(shape)
        self._outer_step(*self._last)
        return first_chunk > 0

    def _clipping_limit(self, step: int, attempts: list[OrderedAverage]) -> float:
        """Return the length to which parts are clipped, in the attempt in which it is largest."""
        limits = [0.0]
        for attempt in attempts:
            parts = [(self._parts.get((name, step, count)), count) for name, count in attempt.senders.items()]
            moved = [
                (np.concatenate([value.ravel() for value in part.values()]), count) for part, count in parts if part
            ]
            limits += [clipping_limit(moved)] if moved else []
        return max(limits)

    def _nearest(
        self, step: int, last: OrderedAverage, attempts: list[OrderedAverage], cut_for: int, applied: Any
    ) -> Vector:
        """Return the average of the last attempt. Each chunk that it has kept is the nearest one of any attempt."""

        def chunks_of(attempt: OrderedAverage) -> list[Vector]:
            moved = {name: np.zeros(len(applied)) for name in attempt.senders}
            for name, count in attempt.senders.items():
                if values := self._parts.get((name, step, count)):
                    flat = np.concatenate([value.ravel() for value in values.values()])
                    moved[name][: len(flat)] = flat  # a codec's sums follow, which are all but zero
            return attempt.chunks(moved, cut_for)

        chunks = chunks_of(last)
        size = len(chunks[0])
        earlier = list(map(chunks_of, attempts)) if last.first_chunk else []
        for chunk in range(min(last.first_chunk, len(chunks))):
            errors = [np.abs(applied[chunk * size : (chunk + 1) * size] - other[chunk]).max() for other in earlier]
            chunks[chunk] = earlier[int(np.argmin(errors))][chunk]
        return np.concatenate(chunks)

    def decided(self, record: CommitRecord, rollbacks: Returns, changes: tuple[Change, ...] = ()) -> None:
        """Take the record of a whole round."""
        settings = self._spec.steering.after(changes).at(record.step)
        length = record.commit - record.step
        values, momenta = self._commits[timeline_of(rollbacks, record.step), record.step]
        if self._spec.codec_steps.scores(record.step):
            self._commits[timeline_of(rollbacks, record.commit), record.commit] = values, momenta
            return
        average = {name: np.zeros_like(value) for name, value in values.items()}
        self._unapplied = set(range(self._spec.layout.stages)) if _has_flowed(record) else set()
        for name, indices in record.work.items():
            moved = self._moved.get((name, record.step, frozenset(indices)))
            if moved is None:
                self._broken(f"step {record.step}: {name} has not exported the microbatches of the record")
            for key, value in (moved or {}).items():
                average[key] += value * len(indices) / (length * settings.train.num_microbatches)
        self._last = record, rollbacks, changes, average
        self._outer_step(*self._last)

    def _outer_step(
        self, record: CommitRecord, rollbacks: Returns, changes: tuple[Change, ...], average: Values
    ) -> None:
        settings = self._spec.steering.after(changes).at(record.step)
        values, momenta = self._commits[timeline_of(rollbacks, record.step), record.step]
        rate, momentum = outer_rule(settings.averaging, record.commit - record.step)
        momenta = {name: momentum * momenta[name] + average[name] for name in values}
        values = {name: values[name] - rate * (average[name] + momentum * momenta[name]) for name in values}
        self._commits[timeline_of(rollbacks, record.commit), record.commit] = values, momenta


def _has_flowed(record: CommitRecord | None) -> bool:
    return record is not None and record.local_steps is not None and record.local_steps.flows


def _exact(values: Values) -> Values:
    return {name: value.astype(np.float64) for name, value in values.items()}


class RunInvariants:
    """Checks one run.

    Args:
        spec: any participant of the run.
        reference: the training in one process; without commits for another model, whose values are not checked.
        broken: called with a sentence for each broken invariant.
        now: returns the world's time.
    """

    def __init__(
        self, spec: ParticipantSpec, reference: Reference, broken: Callable[[str], None], now: Callable[[], float]
    ) -> None:
        self._spec = spec
        self._references: dict[tuple[Change, ...], Reference] = {(): reference}
        self.steered: Callable[[tuple[Change, ...]], Reference] = lambda changes: reference
        """Returns the training in one process with these changes. A world that steers its run sets it."""
        self._broken = broken
        self._now = now
        self.votes: dict[str, AcceptorState] = {}
        """Peer -> the acceptor state on its disk."""
        self._given: dict[tuple[str, int], tuple[int, int, int]] = {}
        """(Peer, generation) -> the newest (slot, promised ballot, accepted ballot) that it saved."""
        self._accepted: dict[int, list[tuple[Decision, set[tuple[str, int]]]]] = {}
        """Slot -> proposals, each with the (peer, generation) of its acceptors."""
        self.decisions: dict[int, Decision] = {}
        """Slot -> its decision."""
        self.decided_at: dict[int, float] = {}
        self.returned_at = 0.0
        """When the run has last gone back to an earlier commit."""
        self.removed: frozenset[str] = frozenset()
        """The voters whose removal the owner has signed. It holds until a decision takes them out of the view."""
        """Slot -> when the first participant knew its decision."""
        self.steps: dict[int, CommitRecord] = {}
        """Step -> its record in the newest timeline."""
        self._told: WeakKeyDictionary[StepProtocol, int] = WeakKeyDictionary()
        """Process -> slot of the newest step of which it has the record."""
        self._newest_process_at = 0
        """The newest slot that was decided when a process began last."""
        self._averages: dict[tuple[int, int, int], tuple[bytes, float]] = {}
        """(Stage, timeline, step) -> the average that was applied first, and its clip factor."""
        self._parameters: dict[tuple[int, int, int], str] = {}
        """(Stage, timeline, commit) -> hash of the parameters."""
        self._held: dict[tuple[int, int], Values] = {}
        """(Timeline, commit) -> the parameters of all stages."""
        self._checks_values = bool(reference.commits)
        self._rounds = RoundOracle(spec, broken) if spec.averaging.has_local_steps and self._checks_values else None
        self._tolerance = ROUNDED_TOLERANCE.get(spec.averaging.bits, TOLERANCE)
        self.notes: Counter[str] = Counter()
        self._may_resume = False
        self.mixed_averages = 0
        """Applied ones whose first chunks were those of an earlier attempt."""

    # --- effects ---------------------------------------------------------------------------------------------------

    def before(self, peer: str, effect: effects.Effect, participant: StepProtocol) -> None:
        """Check an effect that a participant is about to carry out."""
        decision = participant.context.decision
        if decision.slot >= 0 and self.decisions.get(decision.slot) is not decision:
            self._decided(decision, participant, is_saved=isinstance(effect, effects.SaveAcceptorState))
        if participant not in self._told:
            self._newest_process_at = max(self.decisions, default=0)
            is_guess = decision.slot == 0 < self._newest_process_at  # a founder without its disk is a newcomer
            self._told[participant] = -1 if is_guess else decision.slot
        elif self._told[participant] < 0 < decision.slot:  # the records of a newcomer begin with its first decision
            self._told[participant] = decision.slot
        match effect:
            case effects.SaveAcceptorState(vote):
                self._remembers(peer, vote)
                self.votes[peer] = vote
                self._voted(peer, vote)
            case effects.Send(_, Promise() | Accepted()) if participant.context.view.number == 0:
                self._voted(
                    peer, participant.context.paxos.acceptor_state(0)
                )  # all members have to accept, so votes need not be on disk
            # A member without a vote answers only for its report. No quorum counts that, so it need not be saved.
            case effects.Send(_, Promise(slot, ballot, accepted)) if _may_vote(participant, slot):
                kept = self.votes.get(peer)
                given = self._given.get((peer, participant.context.me.generation), (-1, -1, -1))
                if given[0] == slot and given[2] > _ballot(accepted):
                    self._broken(f"{self._name(participant)} forgets that it accepted {given[2]} in slot {slot}")
                if ballot > 0 and (
                    kept is None or kept.slot != slot or kept.promised < ballot
                ):  # ballot 0 is the lowest: it binds no later process
                    self._broken(f"{self._name(participant)} sends a promise, {slot}/{ballot}, that is not on disk")
            case effects.Send(_, Accepted(slot, ballot)):
                kept = self.votes.get(peer)
                if kept is None or kept.slot != slot or _ballot(kept.accepted) < ballot:
                    self._broken(f"{self._name(participant)} sends a vote, {slot}/{ballot}, that is not on disk")
            case effects.ApplyUpdate(step, average, clip_factor):
                self._applies(participant, step, average.tobytes(), clip_factor)
                if self._rounds is not None and self._spec.averaging.flowing:
                    self.mixed_averages += self._rounds.clipped_average(participant.context.me.stage, step, average)
                elif self._rounds is not None and self._may_resume and isinstance(average, np.ndarray):
                    self.mixed_averages += self._rounds.resumed_average(participant.context.me.stage, step, average)
            case effects.ExportGradient():
                self._may_resume |= participant.context.outlasts_losses
                order = participant.averaging_order
                if self._rounds is not None and order is not None and order.flow is not None:
                    self._rounds.attempted(participant.stage, order.step, OrderedAverage.of(participant.context, order))
            case effects.Committed(record, omitted_details):
                self._committed(participant, record, whole=not omitted_details)
            case effects.Notify(event):
                self.notes[event.kind] += 1

    @staticmethod
    def _name(participant: StepProtocol) -> str:
        return participant.context.me.name

    def _remembers(self, peer: str, vote: AcceptorState) -> None:
        """A generation never takes back what it promised or accepted, in any of its processes."""
        now = (vote.slot, vote.promised, _ballot(vote.accepted))
        before = self._given.get((peer, vote.generation), now)
        if now < before:
            self._broken(f"{peer[:8]} forgets its vote: {now} after {before}, (slot, promised, accepted)")
        self._given[peer, vote.generation] = max(now, before)

    def not_saved(self, peer: str) -> None:
        """A process ends whose disk has refused its newest votes. It has not sent them, so they bind nobody."""
        self._given = {key: given for key, given in self._given.items() if key[0] != peer}

    def _voted(self, peer: str, vote: AcceptorState) -> None:
        if vote.accepted is None:
            return
        proposals = self._accepted.setdefault(vote.slot, [])
        for proposal, voters in proposals:
            if proposal == vote.accepted.decision:
                voters.add((peer, vote.generation))
                return
        proposals.append((vote.accepted.decision, {(peer, vote.generation)}))

    # --- decisions and steps -----------------------------------------------------------------------------------------

    def _decided(self, decision: Decision, participant: StepProtocol, *, is_saved: bool) -> None:
        """A decision is unique in its slot, and a quorum of the view before it has accepted it."""
        name = self._name(participant)
        slot = decision.slot
        known = self.decisions.get(slot)
        if known is not None:
            if known.digest != decision.digest and slot > 0:  # slot 0 is not decided: each process begins with its own
                self._broken(f"{name} has another decision for slot {slot} than others have")
            return
        for proven in participant.context.proofs.recent:  # a lone voter may decide two slots before any effect
            is_own = [member.name for member in proven.decision.members] == [name] and len(proven.proof.votes) == 1
            if is_own and proven.decision.slot == slot - 1 and slot - 1 not in self.decisions:
                self._decided(proven.decision, participant, is_saved=True)
        self.decisions[slot] = decision
        self.decided_at[slot] = self._now()
        if (before := self.decisions.get(slot - 1)) is not None and before.rollbacks != decision.rollbacks:
            self.returned_at = self._now()
        if self._rounds is not None and decision.record is not None and not decision.finished:
            self._rounds.decided(decision.record, decision.rollbacks, decision.changes)
        if decision.record is not None and _has_flowed(decision.record) and not decision.finished:
            self._check_dropped(decision.record, decision.changes)
        before = self.decisions.get(slot - 1)
        is_lone_founder = slot == 1 and before is None and len(decision.members) == 1  # it decides before any effect
        if slot == 0 or is_lone_founder:
            return
        if before is None:
            self._broken(f"{name} has a decision for slot {slot}, and there is none for the slot before")
            return
        voters: set[tuple[str, int]] = set()
        for proposal, accepted_by in self._accepted.get(slot, ()):
            if proposal.digest == decision.digest:
                voters = set(accepted_by)
        me = participant.context.me
        if is_saved:
            voters.add((me.peer_id, me.generation))  # a leader that votes last saves the decision in place of its vote
        # Voters whose removal was signed may have been only cut off, and decide the slot before it takes effect.
        for view in (before.view, replace(before.view, removed=self.removed & before.view.peers)):
            votes = sum(view.is_voter(peer, generation) for peer, generation in voters)
            own = view.number == 0 or view.quorum == 1  # then the leader's own vote is in no message
            if votes >= view.quorum - own:
                break
        else:
            self._broken(f"{name} takes decision {slot} with {votes} votes of {view.quorum}")
        self._accepted = {other: found for other, found in self._accepted.items() if other >= slot}

    def _check_dropped(self, record: CommitRecord, changes: tuple[Change, ...]) -> None:
        """The record of a flowing round says how much was counted, and that the rest was dropped."""
        train = self._spec.steering.after(changes).at(record.step).train
        each = train.microbatch_size * train.seq_len
        counted = sum(map(len, record.work.values())) * each // self._spec.layout.stages
        planned = (record.commit - record.step) * train.num_microbatches * each
        if (record.tokens, record.dropped_tokens) != (counted, planned - counted):
            self._broken(f"step {record.step}: the record does not say that {counted} of {planned} tokens count")

    def _applies(self, participant: StepProtocol, step: int, average: bytes, clip_factor: float) -> None:
        """Only decided steps are applied, with the same average everywhere."""
        name = self._name(participant)
        context = participant.context
        if not any(d.record is not None and d.record.step == step for d in self.decisions.values()):
            self._broken(f"{name} applies step {step}, which is not decided")
        key = (context.me.stage, timeline_of(context.decision.rollbacks, step + 1), step)
        if self._averages.setdefault(key, (average, clip_factor)) != (average, clip_factor):
            self._broken(f"{name} applies another average in step {step} than its replicas")

    def _committed(self, participant: StepProtocol, record: CommitRecord, *, whole: bool = True) -> None:
        """Each stage counts each microbatch once; loss and norm are those of the reference."""
        told = max(self._told[participant], self._newest_process_at)
        self._told[participant] = record.slot
        between = [self.decisions[slot] for slot in range(told + 1, record.slot) if slot in self.decisions]
        if lacks := [decision.slot for decision in between if decision.record is not None]:
            self._broken(f"{self._name(participant)} lacks the records of slots {lacks}")
        known = self.steps.get(record.step)
        if known is not None and record.era < known.era:
            return
        if known is not None and record.era == known.era:
            if known != record if whole else not same_summary(known, record):
                self._broken(f"{self._name(participant)} commits another step {record.step} than others did")
            return
        if not whole:
            return
        self.steps[record.step] = record
        changes = self.decisions.get(record.slot, participant.context.decision).changes
        if record.validation_loss is not None and self._checks_values:
            wanted = self._validation(participant.context.decision.rollbacks[: record.era], record.step, changes)
            self._near(record.step, "validation loss", record.validation_loss, wanted)
        if not record.tokens:
            return
        everything = list(range(self._spec.steering.after(changes).at(record.step).train.num_microbatches))
        for stage in range(self._spec.layout.stages):
            names = [name for name, served in record.stages.items() if served == stage]
            counted = sorted(index for name in names for index in record.counted.get(name, []))
            may_drop = self._spec.averaging.flowing and record.round is not None
            if counted != (sorted(set(everything).intersection(counted)) if may_drop else everything):
                self._broken(f"step {record.step}: stage {stage} counted {counted}")
            hashes = {record.hashes[name] for name in names if record.hashes.get(name)}
            if len(hashes) != 1 and len(names) != 1:  # the only replica of a large stage needs no hash
                self._broken(f"step {record.step}: replicas of stage {stage} held {len(hashes)} different parameters")
        if self._rounds is None and self._checks_values and not self._spec.codec_steps.scores(record.step):
            self._near(record.step, "loss", record.loss, self._reference(changes).losses[record.step])
            self._check_norm(record, participant.context.decision.rollbacks[: record.era], self._reference(changes))

    def _check_norm(self, record: CommitRecord, rollbacks: Returns, reference: Reference) -> None:
        """A norm is that of the reference, or that of the exact gradient at the parameters that the run has held.

        In 100 steps float32 parameters drift by 7e-7, also in one process, and some batches' norms amplify that 16
        times. `holds` compares those parameters with the reference.
        """
        wanted = reference.norms[record.step]
        held = self._held.get((timeline_of(rollbacks, record.step), record.step), {})
        is_near = math.isclose(record.grad_norm or 0.0, wanted, rel_tol=self._tolerance)
        if not is_near and held.keys() == reference.commits[0].keys():
            wanted = reference.norm_at(record.step, _exact(held))
        self._near(record.step, "gradient norm", record.grad_norm, wanted)

    def _reference(self, changes: tuple[Change, ...]) -> Reference:
        if changes not in self._references:
            self._references[changes] = self.steered(changes)
        return self._references[changes]

    def _validation(self, rollbacks: Returns, commit: int, changes: tuple[Change, ...]) -> float:
        if self._rounds is None:
            return self._reference(changes).validation[commit]
        values = self._rounds.parameters(rollbacks, commit)
        return math.inf if values is None else held_out(values, self._spec, CountingTokens(self._spec))

    def _near(self, step: int, what: str, found: float | None, wanted: float) -> None:
        if found is None or not math.isclose(found, wanted, rel_tol=self._tolerance):
            self._broken(f"step {step}: the {what} is {found} and not {wanted}")

    # --- shards ------------------------------------------------------------------------------------------------------

    def holds(self, participant: StepProtocol | None, engine: NumpyEngine) -> None:
        """Check new parameters of a participant's shards."""
        if not self._checks_values or _is_given_up(participant, engine.commit):
            return
        commit = engine.commit
        stage = engine.stage.index
        rollbacks = participant.context.decision.rollbacks if participant is not None else ()
        name = engine.spec.name
        digest = engine.parameter_hash()
        if self._parameters.setdefault((stage, timeline_of(rollbacks, commit), commit), digest) != digest:
            self._broken(f"{name} holds other bits of commit {commit} than its replicas")
        self._held.setdefault((timeline_of(rollbacks, commit), commit), {}).update(engine.values())
        if self._rounds is not None and commit == self._spec.checkpoint.first_commit > 0:
            self._rounds.resumed(engine)
        changes = participant.context.decision.changes if participant is not None else ()
        rounds = self._rounds
        wanted = self._reference(changes).commits[commit] if rounds is None else rounds.parameters(rollbacks, commit)
        if wanted is None:
            self._broken(f"{name} holds commit {commit}, at which no round ends")
            return
        for key, value in engine.values().items():
            error = _error(value, wanted[key])
            if error > self._tolerance:
                self._broken(f"{name} holds {key} of commit {commit} with an error of {error:.1e}")

    def hash_of(self, stage: int, timeline: int, commit: int) -> str | None:
        """Return the hash of the parameters that the replicas of a stage have held, if any has."""
        return self._parameters.get((stage, timeline, commit))

    def exports(self, engine: NumpyEngine) -> None:
        """Note what a participant's shards have exported."""
        if self._rounds is not None:
            self._rounds.exported(engine)

    @property
    def last_step(self) -> int:
        """`train.steps`, as the newest decision has it."""
        changes = self.decisions[max(self.decisions)].changes if self.decisions else ()
        return self._spec.steering.after(changes).newest.train.steps

    def missing(self) -> list[int]:
        """Steps that are not committed yet."""
        steps = range(self._spec.checkpoint.first_commit, self.last_step)
        return [step for step in steps if step not in self.steps]


def _error(found: Any, wanted: Any) -> float:
    return float(np.abs(found - wanted).max() / max(1e-3, float(np.abs(wanted).max())))


def _may_vote(participant: StepProtocol, slot: int) -> bool:
    """Whether it has a vote in a slot. If it has gone on to the next one within the same event, that is assumed."""
    paxos = participant.context.paxos
    return paxos.is_voter or paxos.slot != slot


def _ballot(accepted: Proposal | None) -> int:
    """Return the ballot of an accepted proposal; -1 if there is none, which is below all ballots."""
    return accepted.ballot if accepted is not None else -1


class LivenessChecks:
    """Checks that a run goes on: what gossip knows reaches the committed view, and the run ends.

    Args:
        homes: by peer.
        invariants: know the decisions.
        broken: called with a sentence for each check that fails.
        now: returns the world's time.
    """

    def __init__(
        self,
        homes: Mapping[str, Home],
        invariants: RunInvariants,
        broken: Callable[[str], None],
        now: Callable[[], float],
    ) -> None:
        self._homes = homes
        self._invariants = invariants
        self._broken = broken
        self._now = now
        self.disturbed_at = 0.0
        """When a fault last happened or ended."""
        self._stages: dict[str, int] = {}
        self._voted_at: dict[str, float] = {}
        """Peer -> when it last had a vote."""
        self._kept_votes_at = -math.inf
        """When a member last had a view in which the absent keep their votes."""

    def check(self, home: Home, participant: StepProtocol) -> None:
        """Check what one participant knows."""
        if participant.started and not participant.finished and participant.is_admitted and not participant.paused:
            self._check_the_dead(home, participant)
        self._check_vote(home, participant)

    def _check_the_dead(self, observer: Home, participant: StepProtocol) -> None:
        context = participant.context
        now = self._now()
        voters = len(context.view.members)
        is_small = len(context.decision.assignments) <= context.setup.committee_size
        if context.setup.hosted and (voters <= FEWEST_VOTERS or (is_small and voters % 2)):  # they keep votes
            self._kept_votes_at = now
            return
        if now - self._kept_votes_at < NEXT_DECISION_S:
            return
        for member in context.view.members:
            home = self._homes[member.peer_id]
            limit = MAX_DEAD_S.get(home.condition)
            if limit is None or now - max(home.since, self.disturbed_at) < limit:
                continue
            assert observer.runtime is not None
            is_known = member.peer_id in observer.runtime.gossip.core.records
            if not is_known and now - max(observer.since, self.disturbed_at) < MAX_UNKNOWN_S:
                continue
            decided_since = context.now - context.times.decided_at < now - home.since - limit
            is_news = self._invariants.decided_at.get(context.decision.slot, now) >= observer.since
            if decided_since and is_news:  # a restarted process takes the decision on its disk for a new one
                self._broken(f"{home.name} is dead for {now - home.since:.0f} s, and still has a vote")

    def _check_vote(self, home: Home, participant: StepProtocol) -> None:
        now = self._now()
        stage = participant.context.me.stage
        # Only members are moved, and one may be admitted and moved between two looks.
        has_moved = stage >= 0 and self._stages.get(home.peer, stage) != stage
        if stage >= 0:
            self._stages[home.peer] = stage
        if participant.is_admitted or has_moved:
            self._voted_at[home.peer] = now
            return
        if home.peer not in self._voted_at or participant.context.process.leaving:
            return
        # A move costs the vote for a while. Nobody is admitted in the pause before a rollback, or with a state of it.
        quiet = now - max(home.since, self.disturbed_at, self._voted_at[home.peer], self._invariants.returned_at)
        decided_since = self._last_decided_without(home) > now - quiet + MAX_WITHOUT_VOTE_S / 2
        if quiet >= MAX_WITHOUT_VOTE_S and decided_since and not participant.finished:
            self._broken(f"{home.name} runs without disturbance for {quiet:.0f} s, and has no vote")

    def _last_decided_without(self, home: Home) -> float:
        """Return the time of the newest decision, but not of one that admits a machine and is still on its way."""
        decided_at = self._invariants.decided_at
        for slot, decision in sorted(self._invariants.decisions.items(), reverse=True):
            if home.peer not in decision.view.peers or self._now() > decided_at.get(slot, 0.0) + NEWS_S:
                return decided_at.get(slot, 0.0)
        return 0.0

    @property
    def finished(self) -> bool:
        """Whether the run is over for all who run. One that restarts after all others have ended only waits."""
        over = not self._invariants.missing()
        up = [home.runtime for home in self._homes.values() if home.condition in (Condition.UP, Condition.PAUSED)]
        if not up:
            return over
        return all(one and (one.phase() in ("finished", "left") or (over and one.alone)) for one in up)

    @property
    def majority_lost(self) -> bool:
        """Whether the newest view can decide nothing any more, because disks or machines with its votes are lost."""
        decisions = self._invariants.decisions
        if not decisions:
            return False
        view = decisions[max(decisions)].view
        left = [member for member in view.voting if self._has_vote(self._homes[member.peer_id], member.generation)]
        return view.number > 0 and len(left) < view.quorum

    @staticmethod
    def _has_vote(home: Home, generation: int) -> bool:
        if home.gone or generation in home.lost_generations:
            return False
        participant = home.participant  # a process that dies while the run forms has no vote on disk
        return not home.up or participant is None or participant.context.me.generation in (0, generation)


def _is_given_up(participant: StepProtocol | None, commit: int) -> bool:
    """Whether shards that go back in place have only finished what they had begun before the rollback."""
    if participant is None or not (participant.context.setup.is_supervised and participant.context.decision.rollbacks):
        return False
    return participant.context.held.is_abandoned or commit > participant.context.step
