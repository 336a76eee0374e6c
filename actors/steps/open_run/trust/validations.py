"""A validation microbatch that has passed contributors counts when a route with other ones gives the same loss.

All replicas validate with the common weights, so honest routes differ only by rounding. The comparison covers the
tokens that the origin has read and each stage's activations. The last stage tells the leader the loss itself. A
forward pass costs a third of a training microbatch.

Nobody can check a contributor that computes a stage alone, but that one also decides what the stage learns.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from statistics import median_high

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.open_run.trust.judge import FEWEST_WITNESSES, enter_fault
from actors.steps.open_run.trust.state import ValidationResult, state_of
from actors.steps.shared.faults import Fault
from actors.steps.shared.policies import ValidationPolicy
from actors.steps.shared.step_state import StepContext

# Two losses agree within the first share of them. Beyond the second, no rounding and no codec explains the difference.
AGREEING = 0.005
WRONG = 0.05
MOST_RESULTS = 3
QUICK = 0.75
"""Inner steps wait for a validation, so a second route takes replicas with at least this share of the usual speed."""
STRIKES = 2
"""A contributor is blamed once it alone has been on this many failed routes, and on no good one in between."""
REMEMBERED_VALIDATIONS = 16
"""After so many, contributors that have lost microbatches get another try."""


@dataclass(frozen=True)
class Validations(ValidationPolicy):
    """The validation of the step under way.

    Args:
        context: shared state.
        origins: the members that can read its tokens.
        stages: the members that can compute each stage.
    """

    context: StepContext
    origins: Sequence[str]
    stages: Sequence[Sequence[str]]

    def results(self, index: int) -> list[ValidationResult]:
        """Return those of a microbatch so far."""
        memory = state_of(self.context).claims
        if memory.validated_step != self.context.step_id:
            memory.validated_step = self.context.step_id
            memory.results = {}
            memory.validations += 1
            if memory.validations % REMEMBERED_VALIDATIONS == 0:
                memory.misses.clear()
        return memory.results.setdefault(index, [])

    def add(self, index: int, route: PlannedRoute, loss: float) -> float | None:
        """Take a result. Return the loss that counts; None if the microbatch needs another route."""
        if not self.context.decision.contributors:
            return loss
        results = self.results(index)
        new = ValidationResult(route, self._avoidable(route), loss)
        others = [result for result in results if result.route != route]
        results[:] = [*others, new]
        for peer in (route.origin, *route.replicas):
            state_of(self.context).claims.misses.pop(peer, None)
        if not new.contributors:
            self._judge(results, loss)
            return loss
        for other in others:
            if other.contributors.isdisjoint(new.contributors) and _are_near(other.loss, loss, AGREEING):
                self._judge(results, loss)
                return _lowest([other, new])
        has_other_route = all(self._unused(index, peers) for peers in (self.origins, *self.stages) if peers)
        if has_other_route and len(results) < MOST_RESULTS:
            return None
        return _lowest(results)

    def _avoidable(self, route: PlannedRoute) -> frozenset[str]:
        hops = (route.origin, *route.replicas)
        places = zip(hops, (self.origins, *self.stages), strict=False)
        needed = {peer for peer, able in places if self._reliable(able) == [peer]}
        return frozenset(self.context.decision.contributors.intersection(hops) - needed)

    def _judge(self, results: Sequence[ValidationResult], loss: float) -> None:
        """Count the results that are far from the confirmed loss against their contributors."""
        strikes = state_of(self.context).claims.wrong_losses
        right = {peer for result in results if _are_near(result.loss, loss, WRONG) for peer in result.contributors}
        for peer in right:
            strikes.pop(peer, None)
        suspects = {peer for result in results for peer in result.contributors} - right
        strikes.update(suspects)
        self._blame(strikes, suspects, "the losses on its routes differ from those on others")

    def _blame(self, strikes: Counter[str], suspects: Collection[str], detail: str) -> None:
        most = max((strikes[peer] for peer in suspects), default=0)
        worst = [peer for peer in suspects if strikes[peer] == most]
        if most >= STRIKES and len(worst) == 1:
            enter_fault(self.context, worst[0], Fault.VALIDATION, detail)

    def missed(self, route: PlannedRoute) -> None:
        """A microbatch has not come back in time. Later ones avoid its contributors, which costs those no credit."""
        state_of(self.context).claims.misses.update(
            self.context.decision.contributors & {route.origin, *route.replicas}
        )

    def missed_alone(self, peer: str) -> None:
        """Only validation microbatches were lost at this member. If it were merely spared those, it would earn more."""
        self._blame(state_of(self.context).claims.misses, [peer], "they do not come back, although its others do")

    def keeps_failing(self, tries: int) -> None:
        """A microbatch was lost this often. If no route avoids one contributor, holders take its place."""
        misses = state_of(self.context).claims.misses
        suspects = {peers[0] for peers in self.stages if len(peers) == 1 and misses[peers[0]] >= tries}
        self._blame(misses, suspects, "they do not come back")

    def _unused(self, index: int, peers: Sequence[str]) -> list[str]:
        """Return those whose result would be independent of the earlier ones."""
        used = {peer for result in self.results(index) for peer in result.contributors}
        return [peer for peer in self._reliable(peers) if peer not in used]

    def _reliable(self, peers: Sequence[str]) -> list[str]:
        misses = state_of(self.context).claims.misses
        fewest = min((misses[peer] for peer in peers), default=0)
        return [peer for peer in peers if misses[peer] < fewest + STRIKES]

    def wanted(self, index: int, turn: int = 0) -> Route:
        """Return the replica of each stage that should compute a microbatch next; empty strings where any may.

        Args:
            index: the microbatch.
            turn: if it is not 0, each replica gets its turn, however slow it is.
        """
        context = self.context
        wanted = []
        for peers in self.stages:
            able = self._unused(index, peers) or self._reliable(peers)
            if turn:
                wanted.append(able[(index + turn) % len(able)])
            elif len(able) < len(peers):
                usual = median_high(map(context.speeds.of, able))
                quick = [peer for peer in able if context.speeds.of(peer) >= QUICK * usual]
                wanted.append(quick[index % len(quick)])
            else:
                wanted.append("")
        return tuple(wanted)


def announced_losses(context: StepContext, reports: Mapping[str, MemberReport]) -> tuple[float, ...]:
    """Return the losses that an earlier leader has announced, if a founder or several contributors say so."""
    witnesses: Counter[tuple[float, ...]] = Counter()
    for peer, report in reports.items():
        losses = tuple(report.routes.validated)
        if losses and report.commit == context.step:
            if peer not in context.decision.contributors:
                return losses
            witnesses[losses] += 1
    return next((losses for losses, count in witnesses.most_common(1) if count >= FEWEST_WITNESSES), ())


def _lowest(results: Sequence[ValidationResult]) -> float:
    """Wrong activations raise a loss, since whoever could lower it would have a better model."""
    return min((result.loss for result in results), key=lambda loss: (math.isnan(loss), loss))


def _are_near(loss: float, other: float, share: float) -> bool:
    if not (math.isfinite(loss) or math.isfinite(other)):
        return True  # the run has diverged
    return math.isclose(loss, other, rel_tol=share, abs_tol=share / 10)
