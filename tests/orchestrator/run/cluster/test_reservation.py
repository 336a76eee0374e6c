"""Waiting for room in a cluster whose machines are in use, with Ray replaced."""

from __future__ import annotations

import types

import pytest

from actors.interface.shard_needs import ShardNeeds
from orchestrator.run.cluster import machines as module
from orchestrator.run.cluster.machines import Machine, NoRoomError, reserved_nodes

NEEDS = ShardNeeds(1, 1.0, 1.0)


class Cluster:
    """One machine whose GPUs become free one after the other, one every two seconds."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.groups, self.phases = 0.0, list[types.SimpleNamespace](), list[str]()
        monkeypatch.setattr(module, "time", types.SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(module, "placement_group", self._create)
        monkeypatch.setattr(module, "placement_group_table", self._state)
        monkeypatch.setattr(module, "remove_placement_group", self.groups.remove)
        monkeypatch.setattr(module, "machines", lambda: [Machine("gpu-1", 8.0, 4.0, 8.0, 0.0)])

    def _create(self, bundles: list[dict[str, float]], strategy: str, bundle_label_selector) -> types.SimpleNamespace:
        assert strategy == "STRICT_PACK"
        group = types.SimpleNamespace(number=len(self.groups), bundles=bundles, labels=bundle_label_selector)
        group.wait = lambda seconds: self._wait(group, seconds)
        self.groups.append(group)
        return group

    def _wait(self, group: types.SimpleNamespace, seconds: float) -> bool:
        if self.now < 2 * group.number:
            self.now += seconds
        return bool(self.now >= 2 * group.number)

    def _state(self, group: types.SimpleNamespace) -> dict[str, object]:
        placed = self.now >= 2 * group.number
        return {
            "state": "CREATED" if placed else "PENDING",
            "stats": {"scheduling_state": "FINISHED" if placed else "NO_RESOURCES"},
            "bundles_to_node_id": {0: f"node-{group.number}"},
        }


LACK = "Each needs 1 GPU and 1 CPU on one machine. Free: gpu-1 (0 of 4 GPUs, 8 of 8 CPUs)"


def test_the_user_sees_what_is_being_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch)
    with reserved_nodes([NEEDS] * 3, 60.0, cluster.phases.append) as nodes:
        assert nodes == ["node-0", "node-1", "node-2"]
        assert [group.bundles for group in cluster.groups] == [NEEDS.bundles()] * 3
    assert cluster.phases == [f"waiting for room for {waiting} of 3 participants. {LACK}" for waiting in (2, 1)]
    assert not cluster.groups, "participants that have started reserve their room themselves"


def test_the_wait_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch)
    with pytest.raises(NoRoomError) as error, reserved_nodes([NEEDS] * 8, 2.5, cluster.phases.append):
        pytest.fail("there is no room")
    assert str(error.value) == f"After 2.5 s, the Ray cluster still has no room for 6 of 8 participants. {LACK}."
    assert not cluster.groups, "nothing is left in the cluster"


def test_room_is_reserved_for_each_participants_own_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    """The entries of local.overrides give participants unlike numbers of them."""
    cluster, large = Cluster(monkeypatch), ShardNeeds(4, 1.0, 1.0)
    with reserved_nodes([NEEDS, large], 60.0, cluster.phases.append):
        assert [len(group.bundles) for group in cluster.groups] == [1, 4]
    assert "for 1 of 2 participants. Each needs 4 GPUs and 4 CPUs on one machine." in cluster.phases[0]


def test_replicas_of_a_stage_get_different_nodes(monkeypatch):
    cluster = Cluster(monkeypatch)
    cluster.now = 100.0
    monkeypatch.setattr(module, "machines", lambda: [Machine(name, 8, 2, 8, 2, name) for name in "abc"])
    with reserved_nodes([NEEDS] * 4, 60.0, cluster.phases.append, stages=[0, 0, 1, 1], avoid={"c"}) as nodes:
        assert nodes == ["a", "b", "a", "b"]


def test_a_group_is_removed_only_once_ray_has_finished_placing_it(monkeypatch: pytest.MonkeyPatch) -> None:
    phases = [("PENDING", "QUEUED"), ("PENDING", "SCHEDULING_STARTED"), ("PREPARED", "SCHEDULING_STARTED")]
    tables = [{"state": state, "stats": {"scheduling_state": phase}} for state, phase in [*phases, ("CREATED", "")]]
    unread_at_removal = []
    monkeypatch.setattr(module, "placement_group_table", lambda group: tables.pop(0))
    monkeypatch.setattr(module, "remove_placement_group", lambda group: unread_at_removal.append(len(tables)))
    module.unreserve([object()])
    assert unread_at_removal == [0]
