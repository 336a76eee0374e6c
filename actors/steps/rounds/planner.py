"""The base of the leader's planners: it tracks a round's progress and its validation, in any kind of round.

A planner gives each microbatch a route through the stages. `exact_planner.py` and the extensions do that. This file has
what they share: which step of the round is planned, whether a validation is due, and the validation's losses. The
*margins* (`PairTally`) exist only in preference tuning.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property

from actors.run_events.codec import codec_checked
from actors.steps.consensus.decision import MemberReport
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext
from sharding.plan.pairs import NO_TALLY, PairTally

Key = tuple[Purpose, int]


class RoundProgress:
    """How far a round of one step is, in one slot. `local_steps/` overrides it for longer rounds.

    Args:
        context: shared state.
        member_reports: who works in this slot, and what they have counted.
    """

    def __init__(self, context: StepContext, member_reports: MemberReports) -> None:
        self._context = context
        self._member_reports = member_reports
        self.place = -1
        """Place in the round of the step that is planned, from 0 on; -1 until the round has had to choose one."""
        self.begun = 1
        """Steps of which a microbatch was planned or counted. The round cannot end with fewer."""
        self.losses: list[float] = []
        """The losses of the local steps that are complete, as they were then. Repeats meet later weights, and change
        none."""

    def unfinished(self) -> list[int]:
        """Return the training microbatches that at least one stage has not counted."""
        return self._member_reports.counted.missing(range(self._context.setup.num_microbatches))

    def completed(self) -> None:
        """A microbatch was completed."""

    def excuses(self, peer: str = "") -> bool:
        """Whether late microbatches take the same route again. `peer`: who is late, if that is known."""
        return False

    @property
    def misses_workers(self) -> bool:
        """Whether the leader waits for workers of the last plan that are cut off."""
        return False


class RoundPlanner(ABC):
    """Plans the microbatches of one slot.

    Args:
        context: shared state.
        member_reports: who works in this slot, and what they have counted.
    """

    def __init__(self, context: StepContext, member_reports: MemberReports) -> None:
        self._context = context
        self._member_reports = member_reports
        self.round = RoundProgress(context, member_reports)
        self._validated: dict[int, float] = {}
        self._tallies: dict[int, PairTally] = {}
        self.planned = False
        """Whether the last plan is still valid."""
        self._active: list[list[str]] = []
        """The last plan's workers, by stage."""

    @abstractmethod
    def adopt_reported(self, reports: Mapping[str, MemberReport]) -> set[Key]:
        """Adopt the plan that members hold of earlier leaders. Return the microbatches that one has given up."""

    @abstractmethod
    def dropped(self, peer: str, key: Key | None, number: int) -> None:
        """Plan again a microbatch that a worker has spoilt, or with None all its work. `number` is the next order's."""

    @property
    def step(self) -> int:
        """The single step that is planned."""
        return self._context.step + max(0, self.round.place)

    @property
    def closing(self) -> bool:
        """Whether only the last validation is left."""
        return self._context.step >= self._context.last_step

    @property
    def validated(self) -> list[float]:
        """Losses of the validation microbatches, ordered by index."""
        return self._losses()[: self._context.setup.train.validation_microbatches] if self._validates else []

    @property
    def unannounced_losses(self) -> tuple[float, ...]:
        """See `StartAveraging.validated`. Only a round of local steps needs them."""
        return ()

    @property
    def validated_tally(self) -> PairTally:
        """The margins of the validation. A leader that has taken over a round of local steps knows only its losses."""
        tallies = [self._tallies.get(index) for index in range(len(self.validated))]
        return sum(filter(None, tallies), NO_TALLY) if all(tallies) else NO_TALLY

    @cached_property
    def _validates(self) -> bool:
        """Whether a validation is due at one of the round's steps. It has the weights with which the round begins."""
        setup = self._context.setup
        step = self._context.step
        steps = setup.codec_steps
        # A new schedule begins with the loss of the model that it starts from, for comparison with its last one.
        if setup.train.validate_every and 0 < setup.optimizer.schedule_start == steps.updates_before(step):
            return not steps.prepares(step)
        return self._is_validation_scheduled()

    def _is_validation_scheduled(self) -> bool:
        setup = self._context.setup
        return setup.codec_steps.validates(self._context.step, setup.train.validate_every, closing=self.closing)

    def take_over(self, given_up: Iterable[Key] = (), losses: Sequence[float] = ()) -> None:  # noqa: B027
        """Continue with what the newest plan says about the round.

        Args:
            given_up: microbatches that are not under way.
            losses: of the round's steps, as far as this leader knew them in the slot before.
        """

    def _losses(self) -> list[float]:
        return [self._validated[index] for index in sorted(self._validated)]

    def _report_check(self) -> None:
        """Report the loss with and without the codec, once all microbatches of that comparison are done."""
        context = self._context
        steps = self._context.setup.codec_steps
        if steps.checks(context.step) and len(losses := self._losses()) == 2 * steps.compared:
            loss, dense = (sum(half) / len(half) for half in (losses[: steps.compared], losses[steps.compared :]))
            context.notify(codec_checked(context.step, loss, dense, steps.advice))

    @cached_property
    def _validation_count(self) -> int:
        """The number of validation microbatches. A check of the codec computes each with it and without it."""
        setup = self._context.setup
        steps = self._context.setup.codec_steps
        if steps.checks(self._context.step):
            return 2 * steps.compared
        return setup.train.validation_microbatches if self._validates else 0
