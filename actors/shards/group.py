"""Defines `ShardGroup`, the interface by which the control process uses a participant's devices, and its results.

A *job* is a pass over one microbatch. An *operation* is any other work, such as an update or a save. `RayShardGroup`
implements the interface with Ray actors, and simulations have their own. A *user's part* is code that the user has
plugged in, such as a custom loss, block, codec or optimizer.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any, Protocol

import numpy.typing as npt

from actors.shards.extension import ShardCall
from actors.shards.operations import Answer, Operation
from actors.shards.stacks import StackFile
from actors.steps.shared.endpoints import Endpoint
from actors.steps.shared.shard_jobs import Job, NotFinite, PartFailure
from checkpoint.format.slices import TensorSlice
from sharding.devices import Device
from sharding.finite import Origin
from sharding.plan.named_sums import NO_SUMS, NamedSums
from sharding.plan.pairs import NO_TALLY, PairTally

Array = npt.NDArray[Any]


class ShardLostError(Exception):
    """A shard's process died, and with it an operation; the message names the shard."""


class ShardFailedError(Exception):
    """A shard raised a library's error, or one of several raised any; the message names it."""

    needs_traceback = True


class PartFailedError(Exception):
    """A user's part has raised an exception in a shard.

    Args:
        failure: None for a pass that was not begun, because an earlier one had failed.
        can_go_on: whether the shard still holds its commit, and only has to discard its passes.
    """

    def __init__(self, failure: PartFailure | None, can_go_on: bool) -> None:
        super().__init__(failure, can_go_on)  # for pickle
        self.failure = failure
        self.can_go_on = can_go_on

    def __str__(self) -> str:
        return "an earlier pass has failed" if self.failure is None else self.failure.summary


@dataclass(frozen=True)
class ShardTimes:
    """What a shard has spent its time on since it was built, in seconds; see `sharding.measurement.stopwatch`."""

    forward: float = 0.0
    backward: float = 0.0
    optimizer: float = 0.0
    codec: float = 0.0
    other: float = 0.0
    peak_memory: int = 0
    """Most bytes that it had at any time."""

    @property
    def total(self) -> float:
        """Seconds of all activities."""
        return self.forward + self.backward + self.optimizer + self.codec + self.other


@dataclass(frozen=True)
class JobResult:
    """What a job computed."""

    tensors: tuple[Array, ...]
    loss: float
    seconds: float
    """Time the slowest shard was busy, pacing included."""
    times: ShardTimes = ShardTimes()
    """The times of the shard that has worked the longest since the start."""
    size: float = -1.0
    """See `Computed`, also for the next fields."""
    turn: float = -1.0
    tally: PairTally = NO_TALLY
    not_finite: NotFinite | None = None
    attention_logit: float = 0.0
    named_sums: NamedSums = NO_SUMS
    notice: str = ""
    """What the user should hear about compiling, after one of the jobs."""
    failure: PartFailure | None = None
    origin: Origin | None = None


@dataclass(frozen=True)
class BuiltStage:
    """What the shards hold."""

    parameter_hash: str
    """Empty for a large stage, as in `Applied`."""
    parameters: int
    gradient_length: int
    """Elements of the flat gradient, all ranks together."""
    state: tuple[TensorSlice, ...]
    """Tensors of the state, in their order."""
    processes: tuple[int, ...] = ()
    """Process ids, where the devices have their own processes."""
    peak_flops: float = 0.0
    """FLOP/s that the devices reach at most, together; 0 if unknown."""
    devices: tuple[Device, ...] = ()
    """The device of each shard; none in a simulation."""
    slower_way: str = ""
    """See `StageEngine.slower_way`."""
    endpoint: Endpoint | None = None
    """See `ShardsReady`, also for the next field."""
    why_no_endpoint: str = ""
    stack_files: tuple[StackFile, ...] = ()

    @property
    def state_length(self) -> int:
        """Number of elements of the state."""
        return sum(tensor.elements for tensor in self.state)


class ShardGroup(Protocol):
    """Jobs and operations run one at a time, in the order in which they are awaited. Only a `LinkOperation` does not
    wait for its turn.

    All of them may raise ShardLostError. For other errors they raise ShardFailedError; a single device's errors of
    our own keep their class, and so does PartFailedError, which then means that the shards cannot go on.
    """

    async def build(self) -> BuiltStage:
        """Build the stage on every device."""

    def run(self, job: Job, tensors: tuple[Array, ...]) -> Awaitable[JobResult]:
        """Start a job on these tensors; its own payload is not used."""

    def submit(self, operation: Operation) -> Awaitable[Answer]:
        """Start an operation on all devices; return their common answer."""

    def call(self, call: ShardCall) -> Awaitable[list[Any]]:
        """Start an extension's work; return the answer of each rank that takes part."""

    def slow_down(self, factor: float, seconds: float) -> None:
        """Fault injection: for `seconds`, jobs take `factor` times as long."""

    def release(self) -> None:
        """Close healthy shards. The next group may get their processes."""

    def close(self) -> None:
        """Free the devices."""
