"""What preference tuning adds to a stage, above all the steps of forward passes that compute the reference's scores.

Preference tuning compares the model with a *reference* on pairs of a chosen and a rejected answer. The reference's
scores are computed ahead, in steps that *score* and update nothing, so no second model has to be in memory.

A pair's *lead* is its log-ratio: the log-probability of the chosen answer minus that of the rejected one.

The last stage writes the leads of the step's pairs into a vector, which the replicas add up in the place of their
gradient. So each pair is in it exactly once under any failure. The leads then are a part of that stage's state, and
reach joiners, snapshots and checkpoints with it. What travels back in the place of a gradient is the sequences' scores.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from sharding.codecs.base import Array, Arrays
from sharding.engine.accumulator import Accumulator
from sharding.engine.host_copies import moved, to_host
from sharding.engine.named_state import SliceAddress, StateSlice
from sharding.engine.passes import StagePasses, StepWork
from sharding.engine.stage_codecs import UNNOTICED
from sharding.model.preference import PreferenceLoss, leads
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.slices import whole_tensor
from sharding.plan.codec_steps import Coding
from sharding.plan.gradient_sums import GradientSums
from sharding.plan.pairs import NO_TALLY, PairPlan, PairTally, PassId

LEADS = "leads"


class StagePairs:
    """A stage's part in preference tuning.

    Only the last stage has a `loss`. The vector of the other stages stays zero.
    """

    def __init__(
        self, passes: StagePasses, loss: PreferenceLoss | None, plan: PairPlan, work: StepWork, ranks: LocalRanks
    ) -> None:
        self._passes = passes
        self._loss = loss
        self._train = plan.train
        self._work = work
        self._device = passes.device
        length = plan.train.pairs_per_step if plan.train.has_pairs else 0
        self._sums = Accumulator({LEADS: whole_tensor([length])}, ranks, passes.device, GradientSums(is_whole=True))

    @property
    def tally(self) -> PairTally:
        """The margins of the last loss."""
        return NO_TALLY if self._loss is None else self._loss.tally

    def evaluate(self, key: tuple[int, int], x: Arrays, labels_BT: Array) -> float:
        """Return the loss of a validation microbatch, on the last stage."""
        stage_input = self._passes.receive(x, labels_BT, Coding.CODEC, PassId(*key, trains=False))
        with torch.no_grad():
            return float(self._passes.loss(stage_input, labels_BT))

    # A step that scores

    def score(self, key: tuple[int, int], x: Arrays, labels_BT: Array) -> Arrays:
        """Count a microbatch once on the last stage, and return the scores of its sequences. A collective call."""
        scores_B = self._passes.scores(self._passes.receive(x, labels_BT, Coding.CODEC), labels_BT)
        if key not in self._work.counted:
            # The place of this rank's first pair in the step: two rows make a pair.
            first = (key[1] * self._train.microbatch_size + self._passes.first_row) // 2
            vector = torch.zeros(self._train.pairs_per_step, device=self._device)
            vector[first : first + len(scores_B) // 2] = leads(scores_B) * UNNOTICED
            self._passes.counted_once(self._sums.add)(LEADS, vector)
            self._work.counted.add(key)
        return (to_host(scores_B, None),)

    def count(self, key: tuple[int, int]) -> None:
        """Count a microbatch whose scores have come back, on any other stage."""
        self._work.counted.add(key)

    def export_scores(self, out: Array | None = None) -> Array:
        """Return a copy of this rank's part of the vector, in `out` if there is one. A collective call."""
        return to_host(self._sums.export(), out)

    def apply(self, flat: Tensor, step: int) -> None:
        """Take this rank's part of the sum of all replicas' vectors. A collective call."""
        if self._loss is not None:
            whole = self._sums.parts.whole(moved(flat, self._device), LEADS)
            self._loss.remember(self._loss.plan.first_scored(step), whole.cpu() / UNNOTICED)

    def clear(self) -> None:
        """Forget what was counted."""
        self._sums.clear()

    # The leads as a part of the stage's state

    def export(self) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield the leads, if this stage has them.

        They are named as optimizer state of the head, which a checkpoint need not have, and which is sealed with the
        head. The name has their first step, so that a run which scores anew does not read those of its checkpoint.
        """
        if self._loss is not None:
            name = f"optimizer.reference.head.{self._loss.plan.steps.scoring[-1].start}"
            shape = self._loss.reference.shape
            yield StateSlice(name, "float32", tuple(shape), (0,), tuple(shape)), self._loss.reference

    def load(self, tensors: Iterable[tuple[SliceAddress, Tensor]]) -> Iterator[tuple[SliceAddress, Tensor]]:
        """Take the leads out of a state, and yield its other tensors. Raises ValueError if they do not fit."""
        missing = {address.name: own for address, own in self.export()}
        for address, values in tensors:
            if address.name in missing and values.shape == missing[address.name].shape:
                missing.pop(address.name).copy_(values)
            else:
                yield address, values
        if missing:
            raise ValueError("the state lacks the reference's scores of this run's pairs.")
