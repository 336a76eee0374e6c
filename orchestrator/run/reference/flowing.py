"""The two rules by which the reference of a flowing round differs: the order of its passes, and its clipped average.

In a *flowing* round of local steps, consecutive steps overlap: a replica may compute passes of the next step before it
has taken its *inner step* (its own optimizer update) for the last one. Such passes are *early*. Late work is dropped,
and the replicas' changes are clipped before they are averaged. `local_steps.py` replays such a round from the run's
log. Neither rule is shared with the mesh, so that a comparison tests them.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from actors.steps.averaging.formats import AverageFormat, average_format
from actors.steps.consensus.round_trace import AveragedChunks, Timing
from orchestrator.run.reference.routes import Route
from sharding.codecs.gradient_layout import GradientLayout

Seat = tuple[int, str]
"""The stage and the name of a replica."""


class Pass(NamedTuple):
    """One forward or backward pass of a microbatch."""

    microbatch: int
    seat: Seat
    is_backward: bool
    is_early: bool
    """Whether it came before the replica's inner step of the step before."""


class Part(NamedTuple):
    """What a replica brings to the average."""

    change: Tensor
    """The round's start weights less its own."""
    microbatches: int


def passes_of(microbatch: int, route: Route, timings: Sequence[Timing]) -> deque[Pass]:
    """Return the passes of a microbatch in their order; none if it has not reached its loss."""
    if Timing.BACKWARD not in timings[-1]:
        return deque()
    hops = list(zip(enumerate(route), timings, strict=True))
    passes = deque(Pass(microbatch, seat, False, Timing.FORWARD_EARLY in timing) for seat, timing in hops)
    for seat, timing in reversed(hops):
        if Timing.BACKWARD in timing:
            passes.append(Pass(microbatch, seat, True, Timing.BACKWARD_EARLY in timing))
    return passes


def in_order(chains: Sequence[deque[Pass]], seats: Sequence[Seat], step: Callable[[Seat], None]) -> Iterator[Pass]:
    """Yield the passes of one step, so that each meets the weights that it has met in the run.

    Args:
        chains: the passes of each microbatch. They are used up.
        seats: all replicas of the round.
        step: takes a replica's inner step of the step before. It is called once for each, after its early passes.

    Raises ValueError if passes wait for each other, which only a member's false log can cause.
    """
    # A replica takes its inner step once it has no early pass left. Its other passes wait for that.
    early = Counter(pass_.seat for chain in chains for pass_ in chain if pass_.is_early)
    for seat in seats:
        if not early[seat]:
            step(seat)
    while any(chains):
        left = sum(map(len, chains))
        for chain in chains:
            while chain and (chain[0].is_early or not early[chain[0].seat]):
                pass_ = chain.popleft()
                yield pass_
                if pass_.is_early:
                    early[pass_.seat] -= 1
                    if not early[pass_.seat]:
                        step(pass_.seat)
        if left == sum(map(len, chains)):
            raise ValueError("--routes: the members have logged passes in an order that is not possible.")


def clipped_average(
    parts: Mapping[str, Part], attempts: Sequence[AveragedChunks], layout: GradientLayout, bits: int, step: int
) -> Tensor:
    """Return the average of one stage. Below 32 bits, its rounding errors are like the run's, but not the same."""
    format_ = average_format(layout, bits, attempts[0].cut_for)
    average = torch.zeros(layout.parameters)
    for chunk in range(format_.count):
        span = format_.span(chunk)
        if span.start >= layout.parameters:  # the codecs' sums follow
            break
        # An average may take several attempts. A chunk has the replicas of the last one that covered it.
        names = next(attempt.names for attempt in reversed(attempts) if attempt.first_chunk <= chunk)
        changes = [_rounded(format_, chunk, parts[name].change[span], (step, name)) for name in names]
        # In a stage without any work, a founder sends its zeros.
        counts = torch.tensor([max(1, parts[name].microbatches) for name in names], dtype=torch.float64)
        average[span] = _rounded(format_, chunk, _clipped_mean(torch.stack(changes).double(), counts).float(), step)
    return average


def _clipped_mean(changes: Tensor, counts: Tensor) -> Tensor:
    """Return the mean of `changes`, one row for each replica, clipped and weighted by the microbatch `counts`.

    Each row's norm is clipped to the lower median norm of the replicas that did at least a quarter of the mean work.
    """
    lengths = changes.norm(dim=1)
    limit = lengths[4 * counts >= counts.mean()].median()
    return (torch.where(lengths > limit, limit / lengths, 1.0) * counts / counts.sum()) @ changes


def _rounded(format_: AverageFormat, chunk: int, values: Tensor, key: object) -> Tensor:
    return torch.from_numpy(format_.values(chunk, format_.encode(chunk, values.numpy(), key)))
