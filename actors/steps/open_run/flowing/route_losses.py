"""Finds replicas whose routes have clearly higher losses than those of their peers. Pure.

Twins can prove only passes with the common weights wrong. What a client invents after a round's first step shows in the
losses that the founders compute. That is statistics, so it costs work and credit, and convicts nobody.

This does not find a member that sends true activations and wrong gradients. Those harm the replicas before it, which
may be suspended in its place.

Legend: N microbatches, S steps.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

ROUNDS = 3
ENOUGH = 2048
"""Up to `ROUNDS` rounds are judged together while the newest has fewer microbatches than this."""
STANDARD_ERRORS = 4.0
MARGIN = 0.02
"""A replica is worse if its excess loss is beyond this share of the loss by `STANDARD_ERRORS`."""
SMALL_BATCH_MARGIN = 0.1
"""The further margin of a replica with hardly any work, whose inner steps are noisier than those of its peers."""
FEWEST_DEGREES = 8
"""The degrees of freedom from which the spread of the losses counts as known."""
INSEPARABLE = 0.8
TAINTED = 0.2
"""Shares of common routes: above the first, two suspects cannot be told apart. Above the second, a replica has learned
from a culprit's results, which excuses it for this round."""


@dataclass(frozen=True)
class RoutedLoss:
    """One microbatch."""

    step: int
    route: Sequence[str]
    loss: float


class RouteLosses:
    """The losses of the newest rounds."""

    def __init__(self) -> None:
        self._rounds: deque[Sequence[RoutedLoss]] = deque(maxlen=ROUNDS)

    def judge(self, losses: Sequence[RoutedLoss], suspects: Collection[str]) -> list[str]:
        """Add a round, and return those of the suspects whose routes are clearly worse."""
        if not losses:
            return []
        if len(losses) >= ENOUGH:
            self._rounds.clear()
        self._rounds.append(losses)
        rounds = list(self._rounds)
        # The newest ones come first, since rounds from before a member began to cheat would hide it.
        for count in range(1, len(rounds) + 1):
            found = _Table(rounds[-count:]).worse(suspects)
            if found:
                self._rounds.clear()
                return found
        return []


class _Table:
    def __init__(self, rounds: Sequence[Sequence[RoutedLoss]]) -> None:
        losses = [routed for kept in rounds for routed in kept]
        self._loss_N = np.array([routed.loss for routed in losses])
        # After a rollback, two rounds have the same steps with other weights.
        steps = [(number, routed.step) for number, kept in enumerate(rounds) for routed in kept]
        places = {step: place for place, step in enumerate(sorted(set(steps)))}
        self._step_N = np.array([places[step] for step in steps])
        round_S = [number for number, _ in places]
        self._first_S = np.searchsorted(round_S, round_S)
        """The first step of each step's round."""
        self._passes: dict[str, NDArray[np.bool_]] = {}
        """Replica -> whether each microbatch has passed it."""
        self._usual_work: dict[str, float] = {}
        for column in zip(*(routed.route for routed in losses), strict=True):
            numbers = {peer: number for number, peer in enumerate(dict.fromkeys(column))}
            number_N = np.array([numbers[peer] for peer in column])
            usual = float(np.median(np.bincount(number_N)[number_N]))
            for peer, number in numbers.items():
                self._passes[peer] = number_N == number
                self._usual_work[peer] = usual

    def worse(self, suspects: Collection[str]) -> list[str]:
        """Take the clearest case first, since the other replicas of its routes look bad, too."""
        left = sorted(self._passes.keys() & suspects)
        used_N = np.ones(len(self._loss_N), bool)
        found: list[str] = []
        while left:
            scores = {peer: self._score(peer, used_N) for peer in left}
            worst = max(left, key=scores.__getitem__)
            if scores[worst] < STANDARD_ERRORS or self._has_double(worst, scores):
                break
            found.append(worst)
            used_N &= ~self._passes[worst]
            left = [peer for peer in left if self._shared(peer, worst) <= TAINTED]
        return found

    def _shared(self, peer: str, other: str) -> float:
        return float(self._passes[other][self._passes[peer]].mean())

    def _has_double(self, worst: str, scores: Mapping[str, float]) -> bool:
        rivals = (peer for peer, score in scores.items() if peer != worst and score > INSEPARABLE * scores[worst])
        return any(self._shared(worst, peer) > INSEPARABLE for peer in rivals)

    def _score(self, peer: str, used_N: NDArray[np.bool_]) -> float:
        """Return by how many standard errors a replica's excess over its peers is beyond the margin."""
        own_S, own_mean_S, own_squares = self._by_step(used_N & self._passes[peer])
        others_S, others_mean_S, others_squares = self._by_step(used_N & ~self._passes[peer])
        worked_S: NDArray[np.intp] = np.cumsum(own_S > 0) - (own_S > 0)
        inner_steps_S: NDArray[np.intp] = worked_S - worked_S[self._first_S]
        # Passes with the common weights are left to the twins.
        weight_S = np.where(inner_steps_S, own_S * others_S / np.maximum(1, own_S + others_S), 0.0)
        degrees = used_N.sum() - np.count_nonzero(own_S) - np.count_nonzero(others_S)
        if degrees < FEWEST_DEGREES or not weight_S.any():
            return 0.0
        excess = np.average(own_mean_S - others_mean_S, weights=weight_S)
        usual = np.average(others_mean_S, weights=weight_S)
        mean_S = np.where(others_S, others_mean_S, own_mean_S)
        # A replica that has missed steps, like a newcomer, is where the others were after as many inner steps.
        missed = np.average(mean_S[self._first_S + inner_steps_S], weights=weight_S) - usual
        # One with smaller batches, like a slow one, also learns less from each.
        learned = np.average(mean_S[self._first_S], weights=weight_S) - usual
        lacking = max(0.0, 1 - self._passes[peer].sum() / self._usual_work[peer])
        margin = (MARGIN + lacking * SMALL_BATCH_MARGIN) * usual + max(0.0, missed, lacking * learned)
        error = math.sqrt((own_squares + others_squares) / degrees / weight_S.sum())
        return float((excess - margin) / max(error, 1e-9))

    def _by_step(self, chosen_N: NDArray[np.bool_]) -> tuple[NDArray[np.intp], NDArray[np.float64], float]:
        """Return count and mean of some losses in each step, and the sum of their squared deviations."""
        steps = self._step_N[chosen_N]
        losses = self._loss_N[chosen_N]
        count_S = np.bincount(steps, minlength=self._step_N.max() + 1)
        mean_S = np.bincount(steps, losses, len(count_S)) / np.maximum(1, count_S)
        return count_S, mean_S, float(np.square(losses - mean_S[steps]).sum())
