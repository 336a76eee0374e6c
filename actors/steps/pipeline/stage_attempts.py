"""The leader's view of averages that outlast its orders: which stage goes on, and where another one resumes.

A large average takes longer than the time between two losses, so it must not begin anew at each. A stage that has
lost nobody goes on while the lost member's microbatches are repeated. That member's stage keeps the first chunks that
all its other replicas have, and averages the rest. Each chunk then has each microbatch once: the kept ones from the
lost member, the others from those who have repeated it.

For example, A, B and C average 100 chunks, and C is lost when A has finished 60 of them and B 55. A and B repeat C's
microbatches, keep chunks 0 to 54, and average the other 45 in a new attempt.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from actors.steps.consensus.planned_route import Attempt, PlanNumber

Work = Mapping[str, tuple[int, ...]]


@dataclass(frozen=True)
class StageAverage:
    """What a stage is told to average."""

    attempt: Attempt
    group: tuple[str, ...]
    weights: tuple[int, ...]
    work: Work
    """The microbatches of those who have any."""


class StageAttempts:
    """How far each stage has got with its average in one round.

    An *attempt* is the averaging that one order of the leader has started. It proceeds chunk by chunk. Members' reports
    are enough to resume it, so a new leader can, too.

    Args:
        is_believed: returns whether a member is believed about which attempt is the newest.
    """

    def __init__(self, is_believed: Callable[[str], bool] = lambda peer: True) -> None:
        self._is_believed = is_believed
        self._reached: dict[str, Attempt] = {}
        """Member -> how far it has got at least."""
        self._running: dict[int, StageAverage] = {}
        """Stage -> what it averages undisturbed, or has averaged."""
        self._void: PlanNumber = (0, 0, 0)
        """The number of the last order that was given up. Attempts of this order and earlier ones are ignored."""
        self.are_wrong = False
        """Whether members have to be told to drop their chunks. A later leader would otherwise resume with them."""
        self.is_mixed = False
        """Whether the averages may have different passes of a microbatch."""

    def heard(self, peer: str, attempt: Attempt | None) -> None:
        """Record a member's progress, unless the report is outdated: it may have left before the last order arrived."""
        known = self._reached.get(peer)
        if attempt is not None and attempt.order > self._void and (known is None or attempt.order >= known.order):
            self._reached[peer] = attempt

    def stalled(self, peer: str, final: int | None = None) -> None:
        """Mark a member's stage for another attempt. `final`: the chunks that this member can resume with, if known."""
        self._running = {stage: average for stage, average in self._running.items() if peer not in average.group}
        if final is not None and (known := self._reached.get(peer)) is not None:
            self._reached[peer] = Attempt(known.order, known.length, final)

    def forget(self, peer: str) -> None:
        """Forget the progress of a member that is lost or has lost its work, and mark its stage for another attempt."""
        self.stalled(peer)
        self._reached.pop(peer, None)

    def give_up(self, order: PlanNumber, *, are_wrong: bool = False) -> None:
        """Keep nothing of the averages up to this order."""
        self.are_wrong = are_wrong
        self._reached.clear()
        self._running.clear()
        self._void = order

    def taking_part(self, workers: Sequence[str]) -> list[str]:
        """Return the workers of a stage that are in its newest attempt; none unless a founder is among them."""
        orders = {peer: self._reached[peer].order for peer in workers if peer in self._reached}
        newest = max((order for peer, order in orders.items() if self._is_believed(peer)), default=None)
        return [peer for peer, order in orders.items() if order == newest]

    def choose(
        self,
        stages: Sequence[Sequence[str]],
        counted: Work,
        fresh: Attempt,
        *,
        weigh: Callable[[Sequence[str]], tuple[int, ...]],
    ) -> dict[int, StageAverage]:
        """Return what each stage averages by the next order.

        A worker that has come after the first chunks and has counted nothing is left out. It fetches the average later.

        Args:
            stages: the workers of each.
            counted: the microbatches of each worker.
            fresh: an attempt that this order begins with the first chunk.
            weigh: returns the weights of a group.
        """
        self.are_wrong = False
        for stage, workers in enumerate(stages):
            work = {peer: counted[peer] for peer in workers if counted[peer]}
            before = self._running.get(stage)
            is_same = before is not None and (before.attempt.length, before.work) == (fresh.length, work)
            if before is not None and is_same and set(workers).issuperset(before.group):
                continue  # the stage has lost nobody and has the same work, so its average goes on
            group = self.taking_part(workers)
            reached = [self._reached[peer] for peer in group]
            # Resume only if all who have gradients were in the last attempt, and that had the same length.
            resumes = work.keys() <= set(group) and {progress.length for progress in reached} == {fresh.length}
            kept_chunks = max(0, min(progress.chunks for progress in reached)) if resumes else 0
            attempt = Attempt(fresh.order, fresh.length, kept_chunks)
            members = tuple(group if attempt.chunks else workers)
            self._running[stage] = StageAverage(attempt, members, weigh(members), work)
            self._reached |= dict.fromkeys(members, attempt)
        attempts = {average.attempt for average in self._running.values()}
        self.is_mixed = len(attempts) > 1 or any(running.chunks for running in attempts)
        return dict(sorted(self._running.items()))
