"""Worlds that count as large: cut orders, the tree and its forwarders, and what a death or a join costs."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import replace

import pytest

from actors.steps.consensus.leader_messages import Heartbeat, Plan, StartAveraging
from actors.steps.consensus.membership_messages import Abort
from actors.steps.large_mesh.messages import Spread
from actors.steps.large_mesh.paths import Paths
from actors.steps.large_mesh.tree import tag_of
from actors.steps.rounds.cut_orders import routes_of
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.shared import effects, events
from tests.effort import by_effort
from tests.worlds.committee.seeds import CommitteeWorld
from tests.worlds.large import seeds as large
from tests.worlds.trace import Violation


def large_world(layout=(6, 6), meddle=None, **changes) -> CommitteeWorld:
    """Return a run that has committed its first step."""
    setup = {"steps": 100, "num_microbatches": 24, "validate_every": 0, "rebalance": False, **large.LARGE}
    world = CommitteeWorld(5, layout, meddle=meddle, **setup | changes)
    world.until(lambda: all(node.core.step > 0 for node in world.up()), "the first commit")
    return world


def without_vote(world: CommitteeWorld) -> list:
    return [node for node in world.up() if not node.core.is_voter]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(by_effort(quick=5, usual=5, long=200)))
def test_all_stories_end_well(seed: int) -> None:
    assert large.one(seed)


@pytest.mark.slow
def test_a_world_finds_members_that_never_take_another_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Paths, "overdue", lambda self: [])
    with pytest.raises(Violation, match=r"takes too long while .* withholds reports"):
        large.one(2 * len(large.STORIES), "forwarders")


@pytest.mark.slow
def test_a_death_and_a_join_cost_few_links_and_few_reports() -> None:
    peers, told = defaultdict(set), Counter[str]()

    def meddle(name, effect):
        if isinstance(effect, effects.Send):
            peers[name].add(other := world.nodes[effect.to].name)
            peers[other].add(name)
        return [effect]

    world = large_world((24, 24), num_microbatches=96, max_links=32)
    world._meddle = meddle
    for node in world.up():
        node.core.context.mesh.intercept = lambda send: told.update([type(send.message).__name__]) or [send]
    world.lose(without_vote(world)[:1])
    world.arrive("new")
    world.peers.review()
    world.until(lambda: any("new" in record.counted for record in world.decided.values()), "the newcomer works")
    assert max(len(others) for name, others in peers.items() if name != "new") <= 32
    assert told["Promise"] == 0 and told["ReportUpdate"] < 5


def test_a_member_gets_its_own_rows_and_its_own_part_of_the_average() -> None:
    world, orders = large_world(), []
    for node in world.voters():
        node.core.context.mesh.intercept = lambda send: orders.append(send) or [send]
    world.until(lambda: 2 in world.decided, "two more commits")
    plans = [send for send in orders if isinstance(send.message, Plan)]
    averages = [send for send in orders if isinstance(send.message, StartAveraging)]
    assert plans and averages and all(list(send.message.work) == [send.to] for send in averages)
    for send in plans:
        (own,) = world.newest.view.route_indices([send.to])
        rows = routes_of(send.message, 2).train.values()
        assert 0 < len(rows) < 10 and all(own in row[3:] for row in rows) and not send.message.workers


def test_a_new_leader_continues_the_routes_that_members_hold() -> None:
    world = large_world(compute_s=8.0, min_timeout_s=100.0)
    world.run(10.0)
    leader = next(node for node in world.up() if node.core.is_leader)
    before = dict(leader.core.context.plan.routes)
    world.lose([leader])
    world.until(lambda: any(node.core.leader_phase is LeaderPhase.WORK for node in world.up()), "another one plans")
    after = next(node for node in world.up() if node.core.is_leader).core.context.plan.routes
    untouched = [key for key in after if leader.peer not in before[key].replicas]
    assert len(untouched) > 10 and all(after[key] == before[key] for key in untouched)


def test_a_forwarder_can_neither_change_nor_repeat_what_it_passes_on() -> None:
    seen = []
    world = large_world(meddle=lambda name, effect: seen.append((name, effect)) or [effect])
    name, send = next(
        (name, effect)
        for name, effect in reversed(seen)
        if isinstance(message := getattr(effect, "message", None), Spread) and message.common and not message.high
    )
    world.run(0.5)
    victim, forwarder, registry = (
        world.nodes[send.to],
        world.named(name).peer,
        world.up()[0].core.context.mesh.forwarder._registry,
    )
    for content in (Abort("it is over"), Heartbeat(99, 0, 0, wants_reports=True)):
        forged = replace(send.message, serial=(9, 0, 1), common=(registry.encode(content),))
        assert victim.core.handle(world.now, events.Received(forwarder, forged)) == []
    assert victim.core.context.ignored["an envelope that its author has not signed"] == 2
    victim.core.context.mesh.forwarder.spread(forwarder, send.message)
    assert not victim.core.context.mesh.forwarder.unwrapped


@pytest.mark.slow
@pytest.mark.parametrize("asked", [1, 12])
def test_a_stop_writes_a_checkpoint_and_ends_all_members(asked: int) -> None:
    world = large_world(checkpoint_interval=50)
    for node in (*without_vote(world), *world.voters())[:asked]:
        world.give(node, events.SaveAndStop("enough"))
    world.until(lambda: len(world.failures) == 12, "all have ended")
    assert world.store.complete and set(world.failures.values()) == {"enough"}


def test_a_copy_without_a_member_s_part_does_not_take_the_place_of_the_whole() -> None:
    world = large_world()
    victim, author = without_vote(world)[0], world.voters()[0].core.context.mesh.forwarder
    common, own = (author._encoded(Heartbeat(99, 0, number, wants_reports=False)) for number in (1, 2))
    signed = author._envelopes.spread([common], [(tag_of(victim.peer), own)])
    for envelope in (signed.for_peer("nobody"), signed.for_peer(victim.peer)):
        victim.core.context.mesh.forwarder.spread(without_vote(world)[1].peer, envelope)
    assert [message.number for _, message in victim.core.context.mesh.forwarder.unwrapped] == [1, 2]


@pytest.mark.slow
def test_checkpoints_go_on_when_only_guests_with_a_store_hold_a_stage() -> None:
    world = large_world((1, 9), checkpoint_interval=2, num_microbatches=9)
    guest = world.arrive("guest")
    world.peers.tickets[guest.peer] = "ticket"
    world.peers.review()
    world.until(lambda: any("guest" in record.counted for record in world.decided.values()), "the guest works")
    world.lose([world.named("s0r0")])
    since = world.newest.step + 2
    world.until(lambda: world.newest.step > since + 4, "further steps")
    assert guest.core.stage == 0 and world.newest.newest_checkpoint[1] > since
