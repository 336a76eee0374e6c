"""Recomputes a microbatch on one device, to check another replica's results.

This replica, the *twin*, gets the microbatch's inputs and the output and input gradient that the other replica has
claimed. It computes both again, without counting the microbatch. The claimed and the own results are each reduced to a
few random *projections*, which are small enough to send and compare.

Legend: B batch, T tokens, K channels that travel, P projections.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import numpy.typing as npt

from actors.interface.counted_tokens import columns_in, loss_scale, split_labels
from actors.interface.spec import ParticipantSpec
from actors.steps.shared.arrays import PROJECTIONS, tensors_digest
from actors.steps.shared.effects import Recompute
from actors.steps.shared.events import Recomputed
from actors.steps.shared.shard_jobs import Purpose, answers_tokens
from sharding.plan.tensor_split import proportional_ranges

if TYPE_CHECKING:
    from actors.shards.direct.rank import DirectRank

Array = npt.NDArray[Any]
Arrays = tuple[Array, ...]
PERTURBATION = 0.03
"""Relative noise that stands for another machine's rounding: several times what bf16 adds in a layer."""


class TwinEngine(Protocol):
    """What a shard also needs of its engine in a run that checks work."""

    measures: bool
    """Whether passes set `received_size`."""
    received_size: float
    """Root mean square of the activation or gradient that the last pass has got; negative if it has got none."""
    received_turn: float
    """See `Computed.turn`."""
    distort: Callable[[Array, bool], Array] | None
    """Fault injection: changes what leaves the stage. Its second argument says whether that is a gradient."""

    def recompute(
        self,
        step: int,
        x: Arrays,
        labels_BT: Array,
        backward: tuple[Arrays, Arrays] | float | None,
        perturb: Callable[[Array], Array] | None = None,
        index: int = 0,
        columns_BTW: Array | None = None,
    ) -> tuple[Arrays, Arrays]:
        """Return the messages with the stage's output and with its input's gradient; count nothing."""

    def values_of(self, step: int, message: Arrays, labels_BT: Array, *, is_gradient: bool) -> Array:
        """Return what the receiver decodes of such a message, float32 [B, T, K]."""

    def copy_weights(self) -> Any:
        """Return a copy of the trained weights."""

    def using_weights(self, weights: Any = None) -> AbstractContextManager[None]:
        """Return a context in which passes use such a copy; by default the weights with which the round began."""


def cost_of(request: Recompute) -> float:
    """Return a recomputation's share of a microbatch's work; see `PipelineSchedule.cost`.

    A forward pass is a third, and so is a backward pass in which no weight gets a gradient.
    """
    return (2 if request.returned else 1) / 3


def recompute(
    engine: TwinEngine, spec: ParticipantSpec, rank: int, request: Recompute, direct: DirectRank | None = None
) -> Recomputed | None:
    """Carry out a request on this rank's sequences. The answers of all ranks add up; some have none.

    It takes this rank's rows, checks the labels, recomputes the pass, and projects both results. Tensor and context
    parallel ranks after the first only help to compute, and return None. NaN in `claimed` alone marks a result as
    wrong, as when the labels were changed. NaN in `own` means that this twin cannot judge.

    direct: has the tensors of the request's handles. They are compared on the device.
    """
    assert isinstance(request.given, tuple)
    if request.given_digest and request.given_digest != tensors_digest(request.given):
        return Recomputed(request.number, *np.full((2, 2, PROJECTIONS), np.nan))
    place = spec.local.place_of(rank)
    rows = proportional_ranges(len(request.given[0]), (1.0,) * spec.local.row_ranks)[place.rows]
    # The stage's input, its claimed output, the gradient that it got, and the input gradient that it claimed.
    inputs, sent, gradient, returned = (
        tuple(array[rows.start : rows.stop] for array in arrays)
        for arrays in (request.given, request.sent, request.gradient, request.returned)
    )
    if direct is not None:
        inputs, sent, gradient, returned = map(direct.peek, (inputs, sent, gradient, returned))
    x, labels_BT, counted = split_labels(inputs)
    labels = slice(len(x) - len(inputs), None)
    y = sent[: labels.start]
    # Check that the labels were passed on unchanged. This looks at all sequences, not only this rank's, since it
    # decides whether there is a backward pass, in which the ranks wait for each other.
    keeps_labels = not sent or (
        sent[-1].ndim == inputs[-1].ndim
        and all(map(np.array_equal, request.sent[labels], request.given[labels], strict=False))
    )
    keeps_labels &= all(answers_tokens(message, labels_BT.shape[1]) for message in (gradient, returned))
    # What starts the backward pass: the claimed output with its gradient, the weight of the loss on the last stage, or
    # None for a forward pass only.
    backward: tuple[Arrays, Arrays] | float | None = (y, gradient) if returned and keeps_labels else None
    if spec.stage.head:
        train = spec.train
        scale = 1.0 if train.has_pairs else loss_scale(train, Purpose.TRAIN, labels_BT, counted)
        backward = len(labels_BT) / train.microbatch_size / train.num_microbatches * scale
    seed = int.from_bytes(request.seed)
    noise = np.random.default_rng([seed, place.rows, *spec.name.encode()])  # the name gives each twin other noise
    perturb = partial(_perturbed, noise) if request.perturbed else None
    on_device = nullcontext() if direct is None else direct.sending_from_device()
    with engine.using_weights() if request.common else nullcontext(), on_device:
        results = engine.recompute(request.step, x, labels_BT, backward, perturb, request.index, columns_in(inputs))
    if place.tensor or place.context:
        return None
    claimed_2P, own_2P = np.zeros((2, 2, PROJECTIONS))
    # Direction 0 compares the stage's output, and direction 1 its input's gradient.
    for direction, (theirs, ours) in enumerate(zip((y, returned), results, strict=True)):
        if ours and direct is not None and ours[0].ndim == 3:  # scores are in the machine's memory
            claimed = theirs[0] if keeps_labels else ours[0] * np.nan
            claimed_2P[direction], own_2P[direction] = direct.project(
                claimed, ours[0], [seed, direction], rows.start, by_token=not direction
            )
        elif ours:
            own_BTK = engine.values_of(request.step, ours, labels_BT, is_gradient=bool(direction))
            claimed_BTK = own_BTK * np.nan
            if keeps_labels:
                claimed_BTK = engine.values_of(request.step, theirs, labels_BT, is_gradient=bool(direction))
                if not np.isfinite(claimed_BTK).all():  # its receiver has refused it, so it is left unjudged
                    own_BTK = claimed_BTK  # a twin without a finite result of its own says nothing
            claimed_2P[direction], own_2P[direction] = project(
                claimed_BTK, own_BTK, [seed, direction], rows.start, by_token=not direction
            )
    return Recomputed(request.number, claimed_2P, own_2P)


def _perturbed(noise: np.random.Generator, values: Array) -> Array:
    return values * (1 + PERTURBATION * noise.standard_normal(values.shape, np.float32))


def project(claimed_BTK: Array, own_BTK: Array, seed: list[int], first: int, *, by_token: bool) -> Array:
    """Return the same random projections [2, P] of two tensors: a count sketch (Charikar et al. 2002).

    Args:
        first: number of the first sequence in the microbatch, so that the projections of ranks add up.
        by_token: all tokens weigh the same. Else a few with huge activations would hide all others.
    """
    sums = np.zeros((2, 2 * PROJECTIONS))
    with np.errstate(invalid="ignore", over="ignore"):
        for number, pair in enumerate(zip(claimed_BTK, own_BTK, strict=True)):
            both_2TK = np.array(pair, np.float64)
            if by_token:
                sizes_T1 = np.linalg.norm(both_2TK[1], axis=-1, keepdims=True)
                both_2TK /= np.maximum(sizes_T1, max(float(np.median(sizes_T1)), 1e-20))
            places = np.random.default_rng([*seed, first + number]).integers(2 * PROJECTIONS, size=both_2TK[0].size)
            for total, values_TK in zip(sums, both_2TK, strict=True):
                total += np.bincount(places, values_TK.ravel(), 2 * PROJECTIONS)
        # Each value has gone into one of 2P buckets. Subtracting the second half gives it a random sign.
        return sums[:, :PROJECTIONS] - sums[:, PROJECTIONS:]
