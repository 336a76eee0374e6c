"""Seeded runs of 6 to 14 members, of which 3 to 5 vote.

    python -m tests.worlds.committee.seeds [--seeds N] [--first K] [--story NAME]

Beside `invariants`: only voters lead and vote, only they get proposals, and a quorum of them signs each decision.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.messages import Accept, Accepted, Endorsed
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects, events
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.network import Quality
from tests.worlds.lies import seeds as lies
from tests.worlds.nodes import Node
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.steps.seeds import FAULTS_S, SETTLE_S, random_faults
from tests.worlds.steps.world import StepWorld, few_for
from tests.worlds.trace import Trace

LAYOUTS = ((6,), (3, 3), (4, 4), (3, 3, 3), (5, 5), (4, 4, 4), (7, 7))
PATIENCE_S = 600.0
"""For what a story awaits."""


class CommitteeWorld(StepWorld):
    """Checks who votes by the decisions alone, without the protocol's own idea of it."""

    def __init__(self, *given: Any, **changes: Any) -> None:
        self.decisions: dict[int, Decision] = {}
        """By slot."""
        self.removed = False
        """Whether the owner has removed voters."""
        super().__init__(*given, **changes)

    @property
    def newest(self) -> Decision:
        """The newest decision that a running participant knows."""
        return max((node.core.context.decision for node in self.up()), key=lambda decision: decision.slot)

    def voters(self) -> list[Node[StepProtocol]]:
        """Return those that vote by the newest decision."""
        return [self.nodes[voter.peer_id] for voter in self.newest.view.voting]

    def until(self, condition: Callable[[], bool], what: str) -> None:
        """Run until a condition holds, or the run ends. Raises Violation if that takes too long."""
        deadline = self.now + PATIENCE_S
        while not (condition() or self.finished):
            if self.now > deadline:
                raise self.violation(f"waited {PATIENCE_S:.0f} s in vain until {what}")
            self.run(0.25)

    def lose(self, nodes: Iterable[Node[StepProtocol]]) -> None:
        """Kill participants for good."""
        for node in nodes:
            self.begin(WorldFault(self.now, "kill", (node.name,), 0.0))

    def remove_lost(self, told: Node[StepProtocol]) -> None:
        """The owner removes all members that one of them cannot reach. What only those knew is given up."""
        context = told.core.context
        known = self.newest
        self.decisions = {slot: decision for slot, decision in self.decisions.items() if slot <= known.slot}
        self.invariants.forget_after(known)
        self.removed = True
        lost = context.lost_members()
        named = {member.peer_id: member.generation for member in context.view.members if member.peer_id in lost}
        self.give(told, events.Received(told.peer, RemoveVoters(context.view.number, named, "00")))

    def perform(self, node: Node[StepProtocol], effect: Any) -> None:
        """Check an effect, and carry it out."""
        if isinstance(effect, effects.DecisionTaken):
            self._check_decision(node, effect.proven)
        elif isinstance(effect, effects.Send) and isinstance(effect.message, Accept | Accepted | Endorsed):
            before = self.decisions.get(effect.message.slot - 1)
            if before and before.committee and not self.removed and not {node.peer, effect.to} <= {*before.committee}:
                kind = type(effect.message).__name__
                to = self.nodes[effect.to].name
                raise self.violation(f"{node.name} sends {kind} to {to}, and not both are in the committee")
        super().perform(node, effect)

    def _check_decision(self, node: Node[StepProtocol], proven: ProvenDecision) -> None:
        decision = proven.decision
        proof = proven.proof
        is_new = decision.slot not in self.decisions and decision.record is None
        if self.decisions.setdefault(decision.slot, decision).digest != decision.digest:
            raise self.violation(f"{node.name} has another decision for slot {decision.slot} than others have")
        if is_new and len(decision.committee or decision.members) > self.setup.committee_size:
            raise self.violation(f"slot {decision.slot} has too many voters")
        before = self.decisions.get(decision.slot - 1)
        if before is not None and before.committee and not proof.removals:
            votes = sum(before.members[number].peer_id in before.committee for number in proof.votes)
            if 2 * votes <= len(before.committee) + before.liars:
                raise self.violation(f"only {votes} of the committee have voted for slot {decision.slot}")


def build(seed: int, steps: int, **changes: Any) -> tuple[CommitteeWorld, random.Random]:
    """Return the world of a seed, and the generator for its story."""
    rng = random.Random(f"committee {seed}")
    layout = rng.choice(LAYOUTS)
    size = rng.choice([3, 4, 5])
    setup = {
        "steps": steps,
        "committee_size": size,
        "few": few_for(seed),
        "liars": int(size > 3 and rng.random() < 0.4),
        "heartbeat_s": rng.choice([0.5, 1.0, 2.0]),
        "snapshot_interval": rng.choice([0, 1, 2]),
        "validate_every": rng.choice([0, 2]),
        "rebalance": rng.random() < 0.3,
        "max_links": rng.choice([7, 64, 64]),
    }
    quality = Quality(rng.choice([0.005, 0.02, 0.1]), rng.choice([0.0, 0.02, 0.1]))
    return CommitteeWorld(seed, layout, quality, Trace(), **setup | changes), rng


def _begun(world: CommitteeWorld, rng: random.Random) -> None:
    world.until(lambda: all(node.core.step > 0 for node in world.up()), "the first commit")
    world.run(rng.uniform(0.0, 3.0))


def _can_spare(world: CommitteeWorld, lost: list[Node[StepProtocol]]) -> bool:
    """Whether each stage keeps a replica with the parameters without these."""
    held = {node.core.stage for node in world.up() if node not in lost and node.core.context.ready}
    return len(held) == world.setup.stages


def _must_finish(world: CommitteeWorld) -> CommitteeWorld:
    if outcome := world.settle(SETTLE_S):
        raise world.violation(outcome)
    return world


def faults(seed: int, **changes: Any) -> CommitteeWorld:
    """Random faults of all kinds, partitions into halves among them. Processes come back."""
    world, rng = build(seed, 5, **changes)
    names = [member.name for member in world.members]
    half = WorldFault(rng.uniform(1.0, FAULTS_S), "partition", tuple(rng.sample(names, len(names) // 2)), 30.0)
    for fault in [*random_faults(rng, names, FAULTS_S, 6), *[half] * (rng.random() < 0.5)]:
        world.kernel.at(fault.at, world.begin, fault)
    world.run(FAULTS_S + 32.0)
    world.settle(SETTLE_S)
    return world


def singly(seed: int, **changes: Any) -> CommitteeWorld:
    """One voter after the other dies, each when the last one is replaced. No owner helps."""
    world, rng = build(seed, 10, **changes)
    _begun(world, rng)
    while len(world.up()) > world.setup.committee_size and not world.finished:
        voters = [node for node in world.voters() if _can_spare(world, [node])]
        if voters:
            victim = next((node for node in voters if node.core.is_leader and rng.random() < 0.5), rng.choice(voters))
            world.lose([victim])
            world.until(partial(_is_out, world, victim), "a lost voter is replaced")
        world.run(rng.uniform(0.3, 3.0))
    return _must_finish(world)


def _is_out(world: CommitteeWorld, node: Node[StepProtocol]) -> bool:
    """Whether all that run know a view without it: until then, the view before may have to decide again."""
    return all(other.core.context.view.member(node.peer) is None for other in world.up() if other is not node)


def halves(seed: int, **changes: Any) -> CommitteeWorld:
    """Half of the members, or all voters, die at once. If too few voters are left, the owner removes the lost, once."""
    world, rng = build(seed, 6, **changes)
    _begun(world, rng)
    nodes = world.up()
    lost: list[Node[StepProtocol]] = []
    for node in world.voters() if rng.random() < 0.5 else rng.sample(nodes, len(nodes) // 2):
        lost += [node] * _can_spare(world, [*lost, node])
    world.lose(lost)
    if world.settle(SETTLE_S) == "majority lost":
        if quiet := [node.name for node in world.up() if node.core.is_admitted and not node.core.paused]:
            raise world.violation(f"{', '.join(quiet)} do not say that the run is paused")
        world.remove_lost(rng.choice([node for node in world.up() if node.core.is_admitted]))
        slot = world.newest.slot
        world.until(lambda: world.newest.view_number > world.decisions[slot].view_number, "a new view")
    world.settle(SETTLE_S)
    if not world.finished and world.why_unrecoverable() != "stage lost":
        raise world.violation("the run has not gone on after the removal")
    return world


def churn(seed: int, **changes: Any) -> CommitteeWorld:
    """Each founder leaves or dies after a newcomer has come, until none is left."""
    world, rng = build(seed, 10_000, **changes | {"rebalance": False})
    _begun(world, rng)
    for number, founder in enumerate(rng.sample(world.up(), len(world.members))):
        for further in range(len(world.members)):  # the last replica of a stage stays until a newcomer gets that stage
            newcomer = world.arrive(f"new{number}" + "+" * further)
            world.peers.review()
            world.until(partial(getattr, newcomer.core, "is_admitted"), "a newcomer is admitted")
            if any(node.core.stage == founder.core.stage and node is not founder for node in world.up()):
                break
        world.run(rng.uniform(0.0, 2.0))
        dies = rng.random() < 0.5 and _can_spare(world, [founder])
        world.begin(WorldFault(world.now, "kill" if dies else "leave", (founder.name,), 0.0))
        world.until(partial(_is_out, world, founder), "a founder is replaced")
    step = world.newest.step
    world.until(lambda: world.newest.step > step, "newcomers alone commit a step")
    return world


def liar(seed: int, **changes: Any) -> Counter[str]:
    """One of seven members lies, with a vote or without."""
    return lies.one(seed, committee_size=4 + seed % 2, **changes)


STORIES = {story.__name__: story for story in (faults, singly, halves, churn)}


def one(seed: int, story: str = "", **changes: Any) -> Counter[str]:
    """Run the world of a seed; the stories take turns. Returns what was reached. Raises Violation."""
    story = story or [*STORIES, "liar"][seed % (len(STORIES) + 1)]
    if story == "liar":
        return Counter({f"liar, {kind}": 1 for kind in liar(seed, **changes) if kind.startswith("ended")})
    world = STORIES[story](seed, **changes)
    reached = Counter({f"note {kind}": 1 for kind in world.notes})
    unfinished = "goes on" if story == "churn" else world.why_unrecoverable()
    reached[f"{story}, ended: {'all committed' if world.finished else unfinished}"] = 1
    committees = [set(decision.committee) for decision in world.decisions.values() if decision.committee]
    reached["a whole new committee"] = int(any(committees[0].isdisjoint(other) for other in committees))
    reached["a removal"] = int(world.removed)
    return +reached


if __name__ == "__main__":
    options = parser(__doc__, 500)
    options.add_argument("--story", default="", choices=[*STORIES, "liar"])
    arguments = options.parse_args()
    sys.exit(run_seeds(partial(one, story=arguments.story), arguments))
