"""The hooks by which a kind of round adds to a stage's passes: inner steps, the measured speed, and credit.

`StageWorker` computes passes in the same way in every kind of round, and calls a `RoundWork` at each point where kinds
differ. An *inner step* is a replica's own optimizer step within a round of local steps. *Credit* is the work that a
commit attributes to a replica, which the replica confirms in its signed *receipt*. A hook's docstring says when it is
called. `exact_work.py` has the core's implementation.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection
from typing import Protocol

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.receipts import Work
from actors.steps.pipeline.messages import Forward
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.rounds.pass_watch import PassWatch
from actors.steps.shared.events import Computed
from actors.steps.shared.part import Part
from actors.steps.shared.shard_jobs import (
    Job,
)
from actors.steps.shared.step_state import StepContext

PROBE_GROWTH = 1.25
"""Factor by which the assumed speed of a replica without work grows each step."""


class Worker(Protocol):
    """What a `RoundWork` may use of its `StageWorker`."""

    counted: dict[int, float]
    queue: ShardQueue
    tokens_per_s: float
    watch: PassWatch

    def reset(self) -> None:
        """Discard everything that was counted."""

    def keep_only(self, work: Collection[int]) -> None:
        """Discard everything unless it is just this work."""

    def route_of(self, index: int) -> Route:
        """Return the route of a training microbatch that is here."""

    def seen_work(self) -> Work | None:
        """Return the work of this replica and its neighbours."""

    def tell_speed(self, change: float) -> None:
        """Tell the leader of the speed if that has changed by this factor."""


class RoundWork(Part, ABC):
    """A `StageWorker` calls these methods. The first group reaches every kind, the others only the present one."""

    def __init__(self, context: StepContext, worker: Worker) -> None:
        super().__init__(context)
        self._worker = worker

    # The worker's life. It also passes on the hooks `decided`, `parameters_missing` and `shards_lost`

    def resetting(self) -> None:
        """The work of the round is about to be discarded."""

    def cleared(self) -> None:
        """The worker has forgotten all microbatches."""

    # Orders

    def before_plan(self) -> None:
        """A plan has come. The worker still has the microbatches that it leaves out."""

    def follow_plan(self) -> None:
        """Take an inner step if one is due.

        The worker has by now forgotten the microbatches that the plan leaves out.
        """

    def after_plan(self) -> None:
        """The microbatches that have waited for the plan have begun."""

    def before_average(self, work: Collection[int]) -> None:
        """The leader's order to average credits this replica with these microbatches."""

    def paused(self) -> None:
        """Averaging begins."""

    @abstractmethod
    def credited_work(self, order: StartAveraging) -> Work | None:
        """Return what this replica's receipt is about; None if it cannot sign one."""

    # A microbatch, in the order of the calls

    @abstractmethod
    def awaits_plan(self, message: Forward) -> bool:
        """Whether an activation has to wait for the plan that names its route."""

    def expects(self, message: Forward) -> bool:
        """Whether an activation can still count."""
        return True

    def arrived(self, message: Forward) -> None:
        """An activation is accepted."""

    def given(self, job: Job) -> None:
        """The shards get a job."""

    @abstractmethod
    def computed(self, event: Computed) -> None:
        """The shards have computed a job."""

    @abstractmethod
    def counted(self, index: int, loss: float) -> None:
        """The shards hold a new gradient."""

    def passing_on(self, message: Forward, event: Computed, loss: float) -> None:
        """A result is about to leave."""

    def after_count(self) -> None:
        """With local steps: the result of a counted pass has left, so an inner step may be due."""

    def after_result(self) -> None:
        """All that follows from a result is done."""

    def forgotten(self, index: int) -> None:
        """A training microbatch has lost its route."""

    @property
    def inner_steps(self) -> int:
        """How many this replica has taken in the round; for a result, how many came before its pass."""
        return 0

    # Speed

    @abstractmethod
    def fade_speed(self, *, has_worked: bool) -> None:
        """Let older measurements count less."""

    def slowed_to(self, tokens_per_s: float) -> None:
        """The leader estimates that this replica has become so slow; 0 says nothing."""
