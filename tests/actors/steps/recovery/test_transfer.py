"""State in chunks from several providers: received chunks are checked, lost ones are requested from others."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from actors.steps.averaging.allreduce import AllReduce
from actors.steps.recovery.chunk_fetch import WINDOW, AverageFetch
from actors.steps.recovery.chunking import Chunking, state_chunk_size
from actors.steps.recovery.transfer_messages import StateChunk, StateOffer, StateRequest, TransferKind
from actors.steps.shared import effects, events
from orchestrator.testing.faults import WorldFault
from tests.actors.steps.support.parts import hash_of_average
from tests.effort import some_seeds
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace


def vector(length: int = 23, smallest: int = 2) -> tuple[Any, Chunking, StateOffer]:
    values = np.arange(length, dtype=np.float32)
    cutting = Chunking(length, smallest)
    return values, cutting, StateOffer(TransferKind.STATE, 5, 0, cutting.hashes(values), "hash", 1.0, 1)


def test_chunks_cover_a_vector_and_do_not_overlap() -> None:
    for length, smallest in ((1, 1), (7, 2), (8, 2), (100, 64), (300_000, 1 << 16), (1 << 29, 1 << 16)):
        cutting = Chunking(length, state_chunk_size(length, smallest))
        assert sum(cutting.elements(chunk) for chunk in range(cutting.count)) == length
        assert cutting.elements(cutting.count) == cutting.elements(-1) == 0
        assert cutting.count <= 2048 or cutting.size == 1 << 18


def test_a_vector_is_complete_although_one_of_two_providers_dies() -> None:
    values, cutting, offer = vector()
    fetch = AverageFetch(offer, cutting)
    fetch.providers += ["one", "two"]
    asked = fetch.ask({"one", "two"}, {})
    assert {peer for peer, _ in asked} == {"one", "two"}
    assert len(asked) == 2 * WINDOW
    for peer, chunk in asked:
        if peer == "one":
            assert fetch.take(chunk, cutting.cut(values, chunk))
    fetch.without("two")
    asked_again: list[int] = []
    while not fetch.complete:
        more = fetch.ask({"one"}, {})
        assert more, "nothing is asked for although chunks are missing"
        for peer, chunk in more:
            assert peer == "one"
            asked_again.append(chunk)
            assert fetch.take(chunk, cutting.cut(values, chunk))
    assert np.array_equal(fetch.values, values)
    assert {chunk for peer, chunk in asked if peer == "two"} <= set(asked_again)


def test_a_chunk_with_another_hash_is_refused() -> None:
    values, cutting, offer = vector()
    fetch = AverageFetch(offer, cutting)
    wrong = cutting.cut(values, 1).copy()
    wrong[0] += 1
    assert not fetch.take(1, wrong)
    assert not fetch.fits(1, values[:1])
    assert fetch.take(1, cutting.cut(values, 1))


@pytest.mark.parametrize("length", [1, 7, 1000, 300_000])
def test_an_average_is_identified_by_the_decided_hash(length: int) -> None:
    rng = np.random.default_rng(length)
    group = ("a", "b", "c")
    rounds = {peer: AllReduce(group, peer, rng.normal(size=length).astype(np.float32)) for peer in group}
    waiting = [(peer, out) for peer, one in rounds.items() for out in one.start()]
    while waiting:
        sender, out = waiting.pop(0)
        waiting += [(out.to, then) for then in rounds[out.to].receive(sender, out.phase, out.chunk, out.values)]
    for one in rounds.values():
        assert one.complete
        assert hash_of_average(one.average, 3) == one.digest


def joining(seed: int, meddle: Any = None, **changes: Any) -> StepWorld:
    """A run of two stages of two, which a newcomer joins."""
    settings = {"steps": 12, "smallest_chunk": 1, "max_share": 0.7, **changes}
    world = StepWorld(seed, (2, 2), None, Trace(), meddle=meddle, **settings)
    world.kernel.at(8.0, world.begin, WorldFault(8.0, "join", ("new",), 0.0))
    return world


def joined(world: StepWorld) -> bool:
    """Whether the newcomer had a part in the last step."""
    return "new" in world.decided[max(world.decided)].hashes


@pytest.mark.slow
def test_a_newcomer_fetches_from_all_providers_and_holds_their_bits() -> None:
    """A provider whose shards are busy may offer its part too late, but not in every run."""
    together = 0
    for seed in some_seeds(8):
        providers: set[str] = set()

        def watch(name: str, effect: Any, providers: set[str] = providers) -> list[Any]:
            if isinstance(effect, effects.Send) and isinstance(effect.message, StateChunk):
                providers.add(name)
            return [effect]

        world = joining(seed, watch, compute_s=0.1)
        assert world.settle(600) == ""
        assert joined(world)
        together += len(providers) == 2
    assert together >= len(some_seeds(8)) / 2


@pytest.mark.slow
def test_a_damaged_chunk_is_refused_and_its_provider_named() -> None:
    for seed in range(5):
        liars: list[str] = []

        def lie(name: str, effect: Any, liars: list[str] = liars) -> list[Any]:
            if isinstance(effect, effects.Send) and isinstance(effect.message, StateChunk) and not liars:
                liars.append(name)
                wrong = effect.payload.source.read(effect.payload.chunk).copy()
                wrong[0] += 1.0
                return [effects.Send(effect.to, effect.message, (wrong,))]
            return [effect]

        world = joining(seed, lie)
        assert world.settle(600) == ""
        assert joined(world)
        told = [detail for _, name, kind, detail in world.said if kind == "damaged" and name == "new"]
        assert len(told) == 1
        assert liars[0] in told[0], told


@pytest.mark.slow
def test_dying_providers_cost_only_their_own_work() -> None:
    for seed in some_seeds(10):
        killed: list[str] = []

        def strike(name: str, effect: Any, killed: list[str] = killed) -> list[Any]:
            if isinstance(effect, effects.Send) and isinstance(effect.message, StateChunk) and not killed:
                killed.append(name)
            return [effect]

        world = joining(seed, strike, steps=20)
        world.run(8.0)
        while not killed and world.now < 60:
            world.run(0.01)
        world.crash(world.named(killed[0]))
        world.kernel.after(5.0, world.faults.restart, world.named(killed[0]))
        assert world.settle(900) == ""
        assert joined(world)


@pytest.mark.slow
def test_a_dying_newcomer_costs_nothing() -> None:
    for seed in some_seeds(10):
        world = joining(seed, steps=20)
        world.run(10.0 + 0.4 * seed)
        world.crash(world.named("new"))
        world.peers.review()
        assert world.settle(900) == ""
        assert sorted(world.decided) == list(range(21))


@pytest.mark.slow
def test_no_participant_gets_a_stage_beyond_its_share() -> None:
    """A newcomer that asks the replicas of another stage than its own; and again as another process."""
    for again in (False, True):
        world = joining(3, steps=25, max_share=0.5)
        world.run(30.0)
        new = world.named("new")
        assert world.stage(new) >= 0
        if again:
            world.crash(new)
            world.restart(new, memory=False)
            world.run(8.0)
        other = 1 - world.stage(new)
        providers = [node for node in world.up() if world.stage(node) == other]
        before = world.notes["refused"]
        for provider in providers:
            world.give(provider, events.Received(new.peer, StateRequest(-1, 0)))
        assert world.notes["refused"] == before + len(providers) == before + 2
        assert world.settle(900) == ""
