"""Judges the reports of an open run that one member cannot reach another.

Of two replicas that cannot reach each other, one has to sit the round out. If only one contributor says so, the leader
asks the other end. One that has just died never answers, and the leader soon notices that by itself. One whose link is
broken names the contributor, too. If it does neither, the contributor gives way.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from actors.steps.core.connected_workers import Unreachable, find_route
from actors.steps.core.policies import LinkPolicy
from actors.steps.core.step_state import StepContext
from actors.steps.open_run.trust.judge import is_corroborated, is_heard


class Reachability(LinkPolicy):
    """What the leader of one slot has asked, and who has answered."""

    def __init__(self, context: StepContext) -> None:
        super().__init__()
        self._context = context
        self._awaited: dict[str, set[str]] = {}
        """Member -> the witnesses whose word waits for its next report."""
        self._answered: dict[str, set[str]] = {}
        """Witness -> the members that have reported since it has named them."""
        self._last_answers: dict[str, set[str]] = {}
        """Member -> the witnesses whom its newest report has answered."""
        self._to_ask: list[str] = []

    def reported(self, peer: str, unreachable: Collection[str]) -> None:
        """A member's report has arrived."""
        self._last_answers[peer] = self._awaited.pop(peer, set())
        for witness in self._last_answers[peer]:
            self._answered.setdefault(witness, set()).add(peer)
        if peer in self._answered:
            self._answered[peer].intersection_update(unreachable)

    def awaits(self, peer: str) -> bool:
        """Whether a member was asked for its report."""
        return peer in self._awaited

    def causes_of(self, peer: str) -> list[str]:
        """Return who has caused a member's newest report: those whom it has answered, or else the member itself."""
        return sorted(self._last_answers.get(peer) or [peer])

    def take_questions(self) -> list[str]:
        """Return the members whose reports the leader has to ask for now."""
        asked = self._to_ask
        self._to_ask = []
        return asked

    def judge(
        self, stages: Sequence[Collection[str]], unreachable: Unreachable, corpus: Collection[str], *, strict: bool
    ) -> dict[str, tuple[str, ...]]:
        """Find who gives way, and return the reports that count among the others. See `disconnected` for the arguments.

        A link to another stage is only avoided, which needs no witness.
        """
        context = self._context
        stage_of = {worker: number for number, stage in enumerate(stages) for worker in stage}
        counting = {peer: tuple(named) for peer, named in unreachable.items()}
        self.giving_way = {}
        for subject, witnesses in _witnesses(stage_of, unreachable).items():
            if is_corroborated(context, witnesses):
                continue
            for witness in witnesses:
                if abs(stage_of[witness] - stage_of[subject]) > (1 if strict else 0):
                    continue
                if not is_heard(context, witness):
                    self.giving_way.setdefault(witness, subject)
                elif witness in unreachable[subject] or not is_heard(context, subject):
                    continue
                elif subject == context.me.peer_id or subject in self._answered.get(witness, ()):
                    self.giving_way.setdefault(witness, subject)
                else:
                    self._ask(subject, witness)
                    counting[witness] = tuple(peer for peer in counting[witness] if peer != subject)
        if self.giving_way and not self._are_spare(stages, unreachable, corpus):
            self.giving_way = {}
        return counting

    def _ask(self, subject: str, witness: str) -> None:
        if witness not in self._awaited.setdefault(subject, set()):
            self._awaited[subject].add(witness)
            self._to_ask.append(subject)

    def _are_spare(self, stages: Sequence[Collection[str]], unreachable: Unreachable, corpus: Collection[str]) -> bool:
        """Whether the step can be finished without those who give way."""
        left = [[worker for worker in stage if worker not in self.giving_way] for stage in stages]
        has_reader = any(worker in corpus for stage in left for worker in stage)
        return has_reader and bool(find_route(left, unreachable))


def _witnesses(workers: Collection[str], unreachable: Unreachable) -> dict[str, list[str]]:
    """Return worker -> the workers that cannot reach it."""
    found: dict[str, list[str]] = {}
    for worker in workers:
        for other in unreachable[worker]:
            if other in workers:
                found.setdefault(other, []).append(worker)
    return found
