"""Runs with direct links, in virtual time: which way the tensors take, and what follows an aborted transfer."""

from __future__ import annotations

from collections import Counter

import pytest

from actors.interface.fault_schedule import Lie, parse
from actors.steps.shared import effects
from actors.steps.shared.endpoints import has_handle
from actors.steps.shared.setup import ConsensusConfig
from orchestrator.testing.faults import WorldFault
from tests.worlds.steps import seeds as step_seeds
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

CHECKS = ConsensusConfig(check_share=0.5)
WITH_TENSORS = ("Forward", "Backward", "GradientSlice", "StateChunk")


class Cluster(StepWorld):
    """Its links are sound, and it counts the messages that carry tensors, from the third step on.

    No replica may move to another stage.
    """

    def __init__(self, layout, *, blocked_share=0.0, **changes):
        self.carried = Counter()
        self.signatures = 0
        super().__init__(
            1, layout, trace=Trace(), has_direct_links=True, validate_every=0, max_share=0.5, **{"steps": 12} | changes
        )
        self.links = links = self.shards.links
        links.abort_share = links.lacking_share = 0.0
        links.blocked_share = blocked_share

    def perform(self, node, effect):
        kind = type(effect.message).__name__ if isinstance(effect, effects.Send) else ""
        if node.core.step > 1 and kind in WITH_TENSORS:
            self.signatures += bool(getattr(effect.message, "signed", ()))
            is_first_stage = kind == "Forward" and effect.message.stage == 0
            self.carried.update([] if has_handle(effect.payload) or is_first_stage else [kind])
        super().perform(node, effect)

    def finish(self):
        assert self.settle(step_seeds.SETTLE_S) == ""


def test_no_tensor_takes_the_transport_although_a_newcomer_joins():
    world = Cluster((2, 2), steps=30)
    world.kernel.at(15.0, world.begin, WorldFault(15.0, "join", ("new",), 0.0))
    world.finish()
    assert not world.carried and not world.notes["no-direct-link"]
    assert "new" in world.decided[29].stages
    assert world.links.reached["direct transfer: state"] == 1
    assert all(world.decided[step].direct_bytes > 0 for step in range(30))


@pytest.mark.parametrize(("most_helpers", "sources"), [(7, 3), (1, 2)])
def test_a_newcomer_pulls_its_state_from_several_replicas(monkeypatch, most_helpers, sources):
    monkeypatch.setattr("actors.steps.direct.borrower.MAX_HELPERS", most_helpers)
    world = Cluster((3, 3), steps=8, num_microbatches=24)
    world.links.state_s = 1.0
    world.kernel.at(15.0, world.begin, WorldFault(15.0, "join", ("new",), 0.0))
    world.finish()
    [fetched] = [text for _, _, kind, text in world.said if kind == "fetched"]
    assert sum(f"s{world.named('new').core.stage}r{replica}" in fetched for replica in range(3)) == sources, fetched
    assert not world.carried


def test_where_no_link_forms_the_transport_carries_all_and_the_user_hears_why():
    world = Cluster((2, 2), blocked_share=1.0)
    world.finish()
    assert set(world.carried) == {"Forward", "Backward", "GradientSlice"}
    told = [text for _, _, kind, text in world.said if kind == "no-direct-link"]
    assert len(told) == 4 * 3 and all("the peer is silent" in text for text in told)
    assert not world.notes["excluded"] and not world.notes["shards"]


def test_a_run_ends_although_every_transfer_is_aborted():
    world = Cluster((2, 2))
    world.kernel.at(10.0, setattr, world.links, "abort_share", 1.0)
    world.finish()
    assert not world.notes["shards"], "nobody restarts"


@pytest.mark.parametrize("fault", ["kill s1r0", "kill s1r0 shard", "freeze s1r0 40s", "freeze s1r0 shard 40s"])
@pytest.mark.parametrize("phase", ["sending", "receiving", "summing"])
def test_no_survivor_restarts_for_a_fault_in_a_transfer(fault, phase):
    world = Cluster((2, 3))
    world.schedule([parse(f"{fault} at step 3 {phase}")])
    world.finish()
    assert not world.missing()
    assert {name for _, name, kind, _ in world.said if kind == "shards"} <= {"s1r0"}


@pytest.mark.parametrize("lie", [Lie.NOISE, Lie.FLIP, Lie.HUNDREDFOLD])
def test_faulty_hardware_is_found_although_no_pass_is_signed_in_advance(lie):
    world = Cluster((3, 3), liar="s1r1", consensus=CHECKS, steps=20)
    world.invariants.model.has_wrong_parts = True
    world.kernel.at(12.0, world.begin, WorldFault(12.0, "lie", ("s1r1",), 0.0, lie=lie))
    world.finish()
    assert set(world.named("s0r0").core.context.decision.convicted) == {world.named("s1r1").peer}
    assert not world.signatures and not world.carried


def test_a_newcomer_that_cannot_pull_joins_although_its_state_takes_several_steps():
    """The replicas can pull from it, so they learn only from its request that it needs averages from the host."""
    world = Cluster((2, 2), steps=30)
    world.links._is_silent = lambda rank, source: rank.node.name == "new"
    world.shards.load_s = 8.0
    world.kernel.at(10.0, world.begin, WorldFault(10.0, "join", ("new",), 0.0))
    world.finish()
    assert "new" in world.decided[29].stages
