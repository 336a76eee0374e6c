"""The all-reduce of all replicas in one process, for references and studies. It gives the bits that a mesh gets."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.formats import average_format
from actors.steps.shared.arrays import Float32
from sharding.codecs.gradient_layout import GradientLayout


@dataclass(frozen=True)
class ReplicaSum:
    """The result of a round."""

    average: Float32
    sent_bytes: tuple[int, ...]
    """The bytes sent by each replica, without the headers of messages."""


def sum_of_replicas(
    vectors: Sequence[Float32], bits: int, step: int, layout: GradientLayout | None = None
) -> ReplicaSum:
    """Return the sum of weighted vectors as replicas with equal uplinks compute it.

    Args:
        vectors: of the replicas, in the order of their peer ids.
        bits: `averaging.bits`.
        step: keys the rounding.
        layout: of the vectors; by default a single tensor.

    Raises ValueError if some of the vectors are finite and the sum is not.
    """
    group = [str(place) for place in range(len(vectors))]
    format_ = average_format((layout or GradientLayout()).of_length(len(vectors[0])), bits, len(group))
    rounds = {
        peer: AllReduce(group, peer, values, format_=format_, key=step)
        for peer, values in zip(group, vectors, strict=True)
    }
    sent = dict.fromkeys(group, 0)
    for chunk in range(format_.count):
        waiting = deque((peer, out) for peer in group for out in rounds[peer].start(chunk, chunk + 1))
        while waiting:
            sender, out = waiting.popleft()
            sent[sender] += out.values.nbytes
            waiting.extend((out.to, more) for more in rounds[out.to].receive(sender, out.phase, chunk, out.values))
    if not all(reduce.complete for reduce in rounds.values()):
        raise ValueError(f"the average of step {step} is not finite; lower optimizer.lr")
    return ReplicaSum(rounds[group[0]].average, tuple(sent.values()))
