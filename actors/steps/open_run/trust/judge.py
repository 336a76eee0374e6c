"""The one place that decides whether statements about a member count, and that enters faults.

A statement counts if it has a proof, if a founder makes it, or if several people make it who are not suspended. Any
other statement counts only against its sender. Proofs are checked where they arrive, as in `shared/verdict.py`.

This is what the leader does with the word of one contributor alone:

- It cannot reach a replica of its stage. The leader asks that replica. If it answers, and does not name the
  contributor, the contributor sits the round out, unless it is needed. A link to another stage is avoided if another
  route exists.
- A replica holds up the average. The stage tries again. With flowing rounds, two such contributors add no chunks for 20
  rounds, so they no longer need each other.
- A neighbour is late, or sends values that are not finite. The microbatch is repeated, on another link if there is one.
  A flowing round drops it instead, and ignores complaints of lateness.
- The results of two members differ. Nobody is named.
- A flowing round has another average. The founders' average is committed if they agree. After the first such report,
  sums are signed for a round, which shows who is wrong.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.contributors import public_name
from actors.steps.open_run.trust.events import WorkLeftOut
from actors.steps.open_run.trust.roles import is_contributor
from actors.steps.open_run.trust.state import state_of
from actors.steps.open_run.wire.messages import LeftOut
from actors.steps.shared.faults import Fault
from actors.steps.shared.measured_speeds import SLOWEST_UPLINK
from actors.steps.shared.policies import LinkPolicy
from actors.steps.shared.reachability import Unreachable, find_route
from actors.steps.shared.step_state import StepContext

FEWEST_WITNESSES = 2


def is_heard(context: StepContext, peer: str) -> bool:
    """Whether a member's word is considered at all."""
    return not (context.faults.is_suspended(peer) and is_contributor(context, peer))


def is_corroborated(context: StepContext, witnesses: Iterable[str], needed: int = FEWEST_WITNESSES) -> bool:
    """Whether a founder is among these witnesses, or enough people. The machines of one person are one witness.

    That suffices to route around any member. To hold something against it, use `is_confirmed`.
    """
    people = set()
    for witness in witnesses:
        if not is_contributor(context, witness):
            return True
        if is_heard(context, witness):
            people.add(public_name(context.name(witness)))
    return len(people) >= max(needed, FEWEST_WITNESSES)


def is_confirmed(context: StepContext, subject: str, witnesses: Iterable[str], needed: int = FEWEST_WITNESSES) -> bool:
    """Whether what these witnesses say about a member counts against it.

    Args:
        context: shared state.
        subject: the member. Contributors' word never counts against a founder.
        witnesses: those who say it.
        needed: the number of people that it takes without a founder. It never takes fewer than two.
    """
    counting = (witness for witness in witnesses if context.trust.counts_against(witness, subject))
    return is_corroborated(context, counting, needed)


def hear(context: StepContext, witness: str, subject: str, fault: Fault, *, has_cost: bool = True) -> bool:
    """Take a statement that a member has had a fault, and return whether it counts, with those of recent rounds.

    Args:
        context: shared state.
        witness: its sender. What a member says about itself always counts.
        subject: the member.
        fault: what is held against it.
        has_cost: whether the run loses time or work even if the statement does not count. If nobody has confirmed it
            by the commit, it is then a fault of its sender.
    """
    if witness == subject or not (is_contributor(context, witness) or is_contributor(context, subject)):
        return True
    if not is_heard(context, witness) or context.view.member(subject) is None:
        return False
    charge = state_of(context).statements.add(witness, subject, fault)
    charge.is_confirmed = charge.is_confirmed or is_confirmed(context, subject, charge.witnesses)
    if has_cost and not is_corroborated(context, charge.witnesses):
        charge.costly.add(witness)
    elif has_cost:
        charge.costly.clear()
    return charge.is_confirmed


def is_charged(context: StepContext, subject: str, fault: Fault) -> bool:
    """Whether statements that a member has had this fault have been confirmed in this round."""
    charge = state_of(context).statements.charges.get((subject, fault))
    return charge is not None and charge.is_confirmed


def enter_unconfirmed(context: StepContext) -> None:
    """Before a commit, hold the round's costly statements against their senders, unless events bear them out."""
    unconfirmed = [
        (witness, subject)
        for (subject, _), charge in state_of(context).statements.charges.items()
        if not (charge.is_confirmed or context.faults.has_strike(subject)) and subject in context.peers.reachable
        for witness in sorted(charge.costly)
    ]
    for witness, subject in unconfirmed:
        enter_fault(context, witness, Fault.UNCONFIRMED, f"the last was about {context.name(subject)}")


def enter_fault(context: StepContext, peer: str, fault: Fault, detail: str = "") -> bool:
    """Enter what a member has cost the run, and return whether that suspends it. Only the leader's entries count.

    Call it as often as the fault is seen: a round counts once. The member's owner is told of a suspension.

    Args:
        context: shared state.
        peer: the member.
        fault: the kind.
        detail: what has happened, as a clause such as "it reports 1000 times its speed".
    """
    if context.leader.peer_id != context.me.peer_id:
        return False
    rounds = context.faults.enter(peer, fault, is_founder=not is_contributor(context, peer))
    if not rounds:
        return False
    if fault.may_be_uplink:  # what it has measured before says nothing now
        context.speeds.learn_uplinks({peer: SLOWEST_UPLINK})
    why = f"{fault.value} ({detail})" if detail else fault.value
    length = "the next round" if rounds == 1 else f"{rounds} more rounds"
    tell(context, peer, f"{why}. It sits out {length}. {fault.rule.advice}")
    return True


def tell(context: StepContext, peer: str, reason: str) -> None:
    """Tell the run's owner and a member's owner why its work does not count."""
    context.notify(WorkLeftOut(context.step, context.name(peer), reason))
    if peer != context.me.peer_id and peer in context.peers.reachable:
        context.send(peer, LeftOut(context.step, reason))


def with_faults(context: StepContext, record: CommitRecord) -> CommitRecord:
    """Return a commit's record with the entries of contributors, for later leaders, the door and the page."""
    enter_unconfirmed(context)
    return replace(record, faults=context.faults.published(context.decision.contributors, context.name))


# Judges the reports of an open run that one member cannot reach another.
#
# Of two replicas that cannot reach each other, one has to sit the round out. If only one contributor says so, the
# leader asks the other end. One that has just died never answers, and the leader soon notices that by itself. One whose
# link is broken names the contributor, too. If it does neither, the contributor gives way.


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
