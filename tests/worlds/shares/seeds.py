"""Seeded trainings with joins, moves, rollbacks, resumes and lies: no key or group gets more than its share.

    python -m tests.worlds.shares.seeds [--seeds N] [--first K] [--jobs J]

A run ends at any moment. The next one resumes from any checkpoint, with the same keys, often on another layout. Guests
return with old keys or old tickets, and ask everybody for everything. Only safety is checked, not progress.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from dataclasses import replace
from itertools import accumulate, count, pairwise

from actors.steps.protocol import StepProtocol
from actors.steps.recovery.transfer_messages import (
    ChunkRequest,
    StateRequest,
    TransferKind,
    WeightsRequest,
)
from actors.steps.shared import events
from orchestrator.testing.faults import WorldFault
from sharding.plan.layer_shares import LayerShares
from tests.worlds.nodes import Node
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.shares.observer import ShareObserver
from tests.worlds.shares.world import Certificate, ShareWorld, Training

SIZES = (3, 2, 2, 2, 2, 3)
"""Parameters of each layer."""
LAYOUTS = (((2, 2, 2), (2, 2, 1)), ((2, 2, 2), (3, 1, 1)), ((1, 3, 2), (1, 3, 1)), ((1, 2, 2, 1), (1, 2, 1, 1)))
"""Layers and founders of each stage."""
LIMITS = (0.45, 0.67, 0.75)
RUN_S = 24.0


class Story:
    """What happens in the training of one seed."""

    def __init__(self, seed: int) -> None:
        rng = self._rng = random.Random(f"shares {seed}")
        self._seed = seed
        self._limit = rng.choice(LIMITS)
        self._numbers = count()
        self._training = Training(ShareObserver(SIZES, self._limit), is_sealed=rng.random() < 0.5)
        sites = rng.choice([("",) * 5, ("site-a", "site-a", "site-b", "site-c", ""), ("site-a",) * 5])
        self._founders = [Certificate(f"founder{number}", site=site) for number, site in enumerate(sites)]
        self._guests: list[Certificate] = []
        self._layout = rng.choice(LAYOUTS)
        self.reached: Counter[str] = Counter()

    def play(self) -> Counter[str]:
        """Play all runs; return what was reached. Raises Violation."""
        rng = self._rng
        training = self._training
        self._run(None)
        for _ in range(rng.choice([1, 1, 2]) if training.manifests else 0):
            resumed = rng.choice([min(training.manifests), max(training.manifests)])
            before = self._layout
            if rng.random() < 0.5:
                self._layout = rng.choice(LAYOUTS)
                rng.shuffle(self._founders)
            self.reached[f"a resume on {'the same' if self._layout == before else 'another'} layout"] = 1
            if training.marks - set(training.manifests[resumed]):
                self.reached["a resume from before an assignment"] = 1
            self._run(resumed)
        return self.reached + Counter({how: 1 for how, times in training.observer.seen.items() if times})

    def _run(self, resumed: tuple[int, int] | None) -> None:
        rng = self._rng
        (layers, replicas) = self._layout
        stages = tuple(range(*span) for span in pairwise(accumulate(layers, initial=0)))
        model = LayerShares(tuple(size / sum(SIZES) for size in SIZES), stages, self._limit)
        founders = [self._founders[first:stop] for first, stop in pairwise(accumulate(replicas, initial=0))]
        liar = f"s{replicas.index(max(replicas))}r0" if rng.random() < 0.3 else ""
        world = ShareWorld(self._seed, self._training, model, founders, resumed, liar=liar, liars=int(bool(liar)))
        if liar:
            world.kernel.at(2.0, self._corrupt, world, world.named(liar), rng.random() < 0.7)
        for guest in self._arrivals():
            world.kernel.at(rng.uniform(2.0, 0.6 * RUN_S), self._join, world, guest, rng.choice([0, 0, 1, 2]))
        world.kernel.at(rng.uniform(7.0, 0.5 * RUN_S), self._disturb, world)
        for _ in range(2):
            world.kernel.at(rng.uniform(4.0, RUN_S), self._ask_for_everything, world)
        world.run(rng.uniform(0.7, 1.0) * RUN_S)
        found = {
            "a move": world.invariants.moves,
            "a rollback": world.invariants.rollbacks,
            "a refused proposal": world.notes["refused"] and liar,
            "a commit after a resume": resumed and world.decided,
            "founders above their share": any(one.above_share for one in world.decisions.values()),
        }
        self.reached |= Counter(what for what, happened in found.items() if happened)

    def _arrivals(self) -> list[Certificate]:
        """Return the guests of a run: of one delegate, site or group of tickets, or single ones, and returning ones."""
        rng = self._rng
        guests = {}
        site, group = rng.choice([("delegate-d", ""), ("delegate-d", ""), ("site-a", ""), ("", "g/"), ("", "")])
        for _ in range(rng.randint(2, 3)):
            guest = Certificate(f"guest{(number := next(self._numbers))}", f"{group}t{number}", site)
            if self._guests and rng.random() < 0.7:
                old = rng.choice(self._guests)
                guest = rng.choice([old, replace(old, key=guest.key), Certificate(old.key, f"t{number}")])
            guests[guest.key] = guest
        self._guests += guests.values()
        return list(guests.values())

    def _join(self, world: ShareWorld, guest: Certificate, memory: int) -> None:
        """Let a guest come; with a liar, when that leads."""
        if world.liar and not world.named(world.liar).core.is_leader and world.now < 0.7 * RUN_S:
            world.kernel.after(0.25, self._join, world, guest, memory)
        else:
            world.join(guest, memory)

    def _disturb(self, world: ShareWorld) -> None:
        """All replicas of a small stage die or leave, or one process restarts."""
        rng = self._rng
        stages = [list[str]() for _ in range(world.setup.stages)]
        for node in world.up():
            if node.core.is_admitted:
                stages[node.core.stage].append(node.name)
        kind, seconds = rng.choice([("kill", 0.0), ("kill", 0.0), ("kill", 0.0), ("leave", 0.0), ("kill", 2.0)])
        for name in min(filter(None, stages), key=lambda names: (len(names), rng.random()), default=[]):
            world.begin(WorldFault(world.now, kind, (name,), seconds))

    def _corrupt(self, world: ShareWorld, liar: Node[StepProtocol], hides_groups: bool) -> None:
        """From now on, a member leads as if there were no limit, or as if guests had no tickets and no groups."""
        context = liar.core.context
        if not liar.core.started:
            world.kernel.after(1.0, self._corrupt, world, liar, hides_groups)
        elif hides_groups:

            def forget(node: Node[StepProtocol]) -> None:
                if node is liar:
                    context.peers.tickets.clear()
                    context.peers.groups.clear()

            world.after_event = forget
        else:
            layout = replace(context.setup.layout, max_model_share=1.0)
            layers = context.setup.layers
            context.setup = replace(context.setup, layout=layout, layer_shares=replace(layers, limit=1.0))

    def _ask_for_everything(self, world: ShareWorld) -> None:
        """One participant asks all others for their stages, and the trustee with each decision that there has been."""
        asker = self._rng.choice(list(world.nodes))

        def ask(node: Node[StepProtocol], *messages: object) -> None:
            for message in messages:
                world.deliver(node, node.generation, events.Received(asker, message))

        for node in world.up():
            if node.peer != asker and asker in node.core.context.peers.reachable:
                ask(node, StateRequest(-1, -1), WeightsRequest())
                chunks = (ChunkRequest(kind, node.core.commit, 0) for kind in TransferKind)
                world.kernel.after(1.5, ask, node, *chunks)
        if self._training.is_sealed:
            for decision in world.decisions.values():
                for checkpoint in self._training.manifests:
                    world.ask_trustee(asker, decision, checkpoint)


def one(seed: int) -> Counter[str]:
    """Play the training of a seed. Returns what was reached. Raises Violation."""
    return Story(seed).play()


if __name__ == "__main__":
    sys.exit(run_seeds(one, parser(__doc__, 1000).parse_args()))
