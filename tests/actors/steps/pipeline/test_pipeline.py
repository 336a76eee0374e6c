"""Hops and an origin together: in any order of arrival, with repeats of the network, each stage counts exactly once."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest

from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchDone, PipelineDone
from actors.steps.pipeline.microbatch_origin import MicrobatchOrigin
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.effects import Compute, Send
from actors.steps.shared.events import Computed
from actors.steps.shared.route_choice import RouteChoice
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.parts import PLAN, context, follow

LAYOUT = (2, 2, 2)
PEERS = [f"s{stage}{letter}" for stage in range(3) for letter in "ab"]


class Pipeline:
    """Six participants. s0a originates eight microbatches in training and two in validation; s2b is the leader."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self.contexts: dict[str, StepContext] = {peer: context(peer, LAYOUT, leader="s2b") for peer in PEERS}
        self.hops = {peer: StageWorker(one) for peer, one in self.contexts.items()}
        self.origin = MicrobatchOrigin(self.contexts["s0a"])
        self.done: Counter[tuple[Purpose, int]] = Counter()
        self.mail: list[tuple[str, str, Any, Any]] = []
        self.running: list[tuple[str, Any]] = []
        self._plan({}, PLAN[2])

    def _plan(self, holders: dict[int, tuple[str, ...]], number: int) -> None:
        """All reachable participants follow a plan; microbatches in `holders` return to these replicas."""
        able = sorted(self.contexts["s0a"].peers.reachable)
        stages = [[peer for peer in able if peer[1] == str(stage)] for stage in range(3)]
        choice = RouteChoice(stages, ["s0a"], dict.fromkeys(able, 1.0), dict.fromkeys(able, ()), {})
        place = (*PLAN[:2], number)
        routes = {
            index: PlannedRoute(place, *choice.choose(index, holders.get(index, ("",) * 3))) for index in range(8)
        }
        validate = {index: PlannedRoute(place, *choice.choose(index, ("",) * 3)) for index in range(2)}
        for peer in able:
            follow(self.contexts[peer], self.hops[peer], routes, validate, place)
        follow(self.contexts["s0a"], self.origin, routes, validate, place)
        for peer in able:
            self._collect(peer)

    def run(self, *, lost: str = "") -> None:
        """Let things happen until nothing is left; `lost`: a participant that cannot be reached after a while."""
        happened = 0
        while self.mail or self.running:
            happened += 1
            if happened == 15 and lost:
                self._lose(lost)
            work = self._rng.randrange(len(self.mail) + len(self.running))
            if work < len(self.mail):
                repeats = self._rng.random() < 0.1
                self._deliver(*(self.mail[work] if repeats and happened < 200 else self.mail.pop(work)))
            else:
                peer, job = self.running.pop(work - len(self.mail))
                self.hops[peer].computed(Computed(job, ("tensor",), float(job.index), 1.0))
                self._collect(peer)

    def _lose(self, lost: str) -> None:
        self.running = [(peer, job) for peer, job in self.running if peer != lost]
        for one in self.contexts.values():
            one.peers.reachable.discard(lost)
        self.mail = [item for item in self.mail if lost not in item[:2]]
        before = self.contexts["s0a"].plan.routes
        self._plan({index: before[Purpose.TRAIN, index].replicas for index in range(8)}, PLAN[2] + 1)

    def _collect(self, peer: str) -> None:
        one = self.contexts[peer]
        for effect in one.out:
            if isinstance(effect, Send):
                self.mail.append((peer, effect.to, effect.message, effect.payload))
            elif isinstance(effect, Compute):
                self.running.append((peer, effect.job))
        self.mail += [(peer, peer, message, payload) for message, payload in one.inbox]
        one.out.clear()
        one.inbox.clear()
        self.mail = [item for item in self.mail if item[1] in one.peers.reachable or item[0] != peer]

    def _deliver(self, sender: str, to: str, message: Any, payload: Any) -> None:
        worker = self.hops[to]
        match message:
            case Forward():
                worker.forward(sender, message, payload)
            case Backward():
                worker.backward(sender, message, payload)
            case PipelineDone():
                self.origin.pipeline_done("s0a", message)
            case MicrobatchDone():
                self.done[message.purpose, message.index] += 1
        self._collect(to)

    def counts(self) -> list[Counter[int]]:
        """How many replicas of each stage have counted each microbatch."""
        return [Counter(index for letter in "ab" for index in self.hops[f"s{s}{letter}"].counted) for s in range(3)]


@pytest.mark.parametrize("seed", range(15))
def test_each_stage_counts_every_microbatch_once_and_reports_to_the_leader(seed: int) -> None:
    pipeline = Pipeline(seed)
    pipeline.run()
    expected = {(Purpose.TRAIN, index) for index in range(8)} | {(Purpose.VALIDATE, index) for index in range(2)}
    assert pipeline.done.keys() == expected
    assert pipeline.counts() == [Counter(range(8))] * 3
    assert all(worker.counted[index] == index for worker in pipeline.hops.values() for index in worker.counted)
    assert all(one.timeouts.next_deadline() is None for one in pipeline.contexts.values())


@pytest.mark.parametrize("lost", ["s1a", "s1b", "s2a"])
@pytest.mark.parametrize("seed", range(8))
def test_every_microbatch_completes_although_a_replica_is_lost(seed: int, lost: str) -> None:
    """The gradients of the lost replica are lost with it; another replica computes and counts them."""
    pipeline = Pipeline(seed)
    pipeline.run(lost=lost)
    assert {index for purpose, index in pipeline.done if purpose is Purpose.TRAIN} == set(range(8))
    counts = [
        Counter(index for peer, hop in pipeline.hops.items() if peer[1] == s and peer != lost for index in hop.counted)
        for s in "012"
    ]
    assert counts == [Counter(range(8))] * 3, "each stage once, although all microbatches started again"
    here = [one for peer, one in pipeline.contexts.items() if peer != lost]
    assert all(one.timeouts.next_deadline() is None for one in here), "nothing is awaited any more"
