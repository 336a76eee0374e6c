"""A gossip mesh of real processes that are killed, paused, partitioned and restarted, without Ray and shards."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from benchmarks.testbed.mesh_lab import LabMember, MeshLab, pause, resume

pytestmark = pytest.mark.system
TIMEOUT_S = 60.0
NAMES = [f"n{number}" for number in range(8)]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[MeshLab]:
    with MeshLab(tmp_path, "lan") as made:
        yield made


def events(member: LabMember, kind: str, since: float) -> list[dict[str, Any]]:
    """Return the fields of a member's events of this kind since then."""
    return [message["data"] for message in member.received("note", since, kind=kind)]


def test_killed_and_paused_members_are_declared_dead_by_all_and_can_return(lab: MeshLab) -> None:
    lab.start_mesh(NAMES)
    since = time.monotonic()
    lab.members["n3"].process.kill()
    lab.wait_for_deaths(["n3"], since, TIMEOUT_S)
    deaths = [death for member in lab.alive for death in events(member, "dead", since) if death["name"] == "n3"]
    assert deaths and all(death["refused"] for death in deaths), "the address of a killed process refuses connections"
    since = pause(lab.members["n5"])
    lab.wait_for_deaths(["n5"], since, TIMEOUT_S)
    before = {
        member.name: lab.statuses([member])[0]["incarnations"]["n5"] for member in lab.alive if member.name != "n5"
    }
    resume(lab.members["n5"])
    (again,) = lab.start(["n3"])
    again.send("join", addresses=[lab.members["n6"].address])
    lab.wait_for_equal_views(lab.alive, TIMEOUT_S)
    assert len(lab.alive) == 8
    after = lab.statuses([lab.members["n0"]])[0]["incarnations"]["n5"]
    assert after > before["n0"], "a member that was declared dead needs a higher incarnation to return"
    falsely = {who for _, who in lab.deaths(0.0)} - {"n3", "n5"}
    assert not falsely


def test_a_partitioned_mesh_merges_without_its_first_member(lab: MeshLab) -> None:
    """n0, through which all others joined, is killed during the partition. No member restarts."""
    lab.start_mesh(NAMES)
    one, other = [lab.members[name] for name in NAMES[:4]], [lab.members[name] for name in NAMES[4:]]
    since = lab.partition(one, other)
    pairs = [(here, there) for here in one for there in other]
    pairs += [(there, here) for here, there in pairs]
    lab.wait(
        lambda: all(observer.time_of_change(lost.name, "dead", since) is not None for observer, lost in pairs),
        TIMEOUT_S,
        "each half to declare the other dead",
    )
    lab.wait(lambda: all(events(member, "partition", since) for member in one + other), TIMEOUT_S, "partition events")
    assert all(status["beyond"] == 4 for status in lab.statuses(one + other))
    founder, one = one[0], one[1:]
    founder.process.kill()
    lab.wait_for_equal_views(one, TIMEOUT_S)
    lab.wait_for_equal_views(other, TIMEOUT_S)
    healed = lab.heal()
    merged = lab.wait_for_equal_views(one + other, TIMEOUT_S) - healed
    assert len({status["view"] for status in lab.statuses(one + other)}) == 1
    assert all(events(member, "joined", healed) for member in one + other), f"merged after {merged:.1f} s"
