"""The status of a run contains members, votes, links and events as one participant sees them."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import pytest

from actors.interface.clock import Clock
from actors.interface.status import LinkStatus, MeshStatus
from actors.membership.state.statements import MemberState
from actors.participant import status_snapshot
from actors.participant.event_log import EventLog
from actors.participant.status_snapshot import describe_run
from actors.run_events.participant import ProcessorWait
from actors.run_events.run_end import RunFailed
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.shared.absence_policy import AbsencePolicy
from actors.steps.shared.known_copies import KnownCopies
from actors.steps.shared.placement_policy import PlacementPolicy
from actors.transport.wire.values import LinkInfo, LinkState
from sharding.plan.partition import partition
from tests.actors.interface.test_spec import MODEL, spec
from tests.actors.membership.support.helpers import SmallMesh
from tests.actors.steps.support.builders import commit_record
from tests.actors.steps.support.signatures import proofs_of

VOTERS = (Voter("p0", 3, "n0", 0), Voter("p1", 4, "n1", 1), Voter("p2", 5, "n2", 1))


@dataclass
class Transport:
    """Two links, and a count of refusals."""

    refused: Counter[str] = field(default_factory=lambda: Counter({"bad signature": 2}))

    def links(self) -> list[LinkInfo]:
        """One that is up, and one that was never up."""
        return [
            LinkInfo("p1", "n1", True, 0.012, 100, 200, 0, 0.0, LinkState.RELAYED, 0.01, 5e3),
            LinkInfo("p2", "n2", False, None, 0, 0, 0),
        ]


@dataclass
class Mesh:
    """Has a core."""

    core: Any


class Node:
    """What a status reads of a participant's runtime."""

    def __init__(self, core: Any) -> None:
        self.spec, self.transport = spec(name="n0"), Transport()
        self.gossip = Mesh(core)
        self.log = EventLog("n0", Clock(lambda: 0.0, lambda: 1_000.0))
        self.failure = "nothing"

    def phase(self) -> str:
        """Return the phase."""
        return "training"


@dataclass
class Context:
    """The committed view, and voters that cannot vote."""

    view: CommittedView
    proofs = proofs_of("p0")
    plan = SimpleNamespace(losses=())
    step = step_id = 7
    decision = SimpleNamespace(
        convicted=(),
        newest_checkpoint=(0, 4),
        assignments={},
        changes=(),
        contributors=frozenset(),
        tickets={},
    )
    setup = SimpleNamespace(steering=None)
    absence = AbsencePolicy()
    placement = PlacementPolicy()
    peers = SimpleNamespace(reachable=())
    checks = SimpleNamespace(disputes={})
    saved = SimpleNamespace(copies=KnownCopies())
    name = str

    def lost_votes(self) -> dict[str, str]:
        """By identity."""
        return {"p1": "cannot be reached"}


@dataclass
class Protocol:
    """The step protocol of n0."""

    context: Context
    step: int = 7
    commit: int = 7
    why_paused: str = "1 of 2 participants are here"
    started: bool = False


@pytest.fixture
def mesh() -> SmallMesh:
    """Four members of stage 0."""
    return SmallMesh(4)


def told(core: Any, protocol: Any = None, prepare: Any = None) -> MeshStatus:
    """The status of a participant with this membership core."""
    node: Any = Node(core)
    if prepare is not None:
        prepare(node)
    return describe_run(node, protocol)


def test_before_the_run_begins_a_participant_describes_the_mesh(mesh: SmallMesh) -> None:
    status = told(Seen(mesh.cores[0], records={}))
    assert (status.run_id, status.observer, status.phase, status.failure) == ("r1", "n0", "training", "nothing")
    assert (status.step, status.total_steps, status.commit) == (0, 20, 0)
    assert (status.participants, status.health, status.beyond, status.split) == ((), 0, (), ())
    assert (status.paused, status.committed_view, status.votes) == ("", -1, ())
    assert status.refused == {"bad signature": 2}


def test_round_trips_of_links_are_in_milliseconds(mesh: SmallMesh) -> None:
    assert told(mesh.cores[0]).links == (
        LinkStatus("n1", True, "relayed", 12.0, 0.01, 5e3, 100, 200),
        LinkStatus("n2", False, "dialing", None, None, 0.0, 0, 0),
    )


def test_the_newest_twenty_events_are_shown(mesh: SmallMesh) -> None:
    def prepare(node: Any) -> None:
        for number in range(25):
            node.log.add(RunFailed(str(number)))
            node.log.add(ProcessorWait("n0", number, 1.0))

    shown = told(mesh.cores[0], prepare=prepare).events
    assert [event.detail for event in shown] == [str(number) for number in range(5, 25)]


def test_a_status_contains_the_step_and_the_votes(mesh: SmallMesh) -> None:
    protocol = Protocol(Context(CommittedView(4, VOTERS, removed=frozenset({"p2"}))))
    status = told(mesh.cores[0], protocol)
    assert (status.step, status.commit, status.paused, status.committed_view) == (
        7,
        7,
        "1 of 2 participants are here",
        4,
    )
    assert [(vote.name, vote.peer_id, vote.generation, vote.lost) for vote in status.votes] == [
        ("n0", "p0", 3, ""),
        ("n1", "p1", 4, "cannot be reached"),
    ], "one that was dismissed has no vote"
    assert told(mesh.cores[0], replace(protocol, commit=-1)).commit == 7, "also while it fetches that state"


def test_members_are_sorted_by_stage_and_name_and_have_the_layers_of_their_stage(mesh: SmallMesh) -> None:
    core = mesh.cores[0]
    status = told(core)
    assert [one.name for one in status.participants] == ["n0", "n1", "n2", "n3"]
    one = status.participants[0]
    first = partition(MODEL, 2)[0]
    assert (one.stage, one.first_layer, one.last_layer) == (0, 0, 2) == (0, first.first_layer, first.last_layer)
    assert (one.embedding, one.head, one.parameters) == (True, False, 296)
    assert one.share == pytest.approx(296 / 468)
    assert (one.state, one.address, one.incarnation) == ("active", "home-0:1", core.record.incarnation)
    assert (status.view, one.view) == (f"{core.view_hash:016x}",) * 2
    assert all(other.view == "" and other.rtt_ms is None for other in status.participants[1:])


def test_a_member_without_a_stage_of_this_run_is_not_shown(mesh: SmallMesh) -> None:
    core = mesh.cores[0]
    for stage, shown in ((0, 4), (1, 4), (2, 3), (-1, 3)):
        peer = mesh.peer(3)
        known = dict(core.records) | {peer: replace(core.records[peer], stage=stage)}
        status = told(Seen(core, records=known))
        assert len(status.participants) == shown, stage
        if stage == 1:
            assert [one.name for one in status.participants] == ["n0", "n1", "n2", "n3"]
            assert status.participants[3].head and status.participants[3].parameters == 172


class Seen:
    """A membership core with some attributes replaced."""

    def __init__(self, core: Any, **changes: Any) -> None:
        self._core, self._changes = core, changes

    def __getattr__(self, name: str) -> Any:
        return self._changes[name] if name in self._changes else getattr(self._core, name)


@dataclass
class Suspicion:
    """The members that suspect a member."""

    reporters: dict[str, int]


def test_a_status_contains_what_gossip_knows_of_a_member(mesh: SmallMesh) -> None:
    core, (n0, n1, n2, n3) = mesh.cores[0], (mesh.peer(number) for number in range(4))
    seen = Seen(
        core,
        views={n1: 0xABC, n0: 0x1},
        round_trips={n1: 0.025},
        suspicions={n1: Suspicion({n3: 1, n2: 2, "a stranger": 3})},
        partitioned={n3, n2, "a stranger"},
        diverged={n1},
        health=2,
        refused=Counter({"not of this run": 3}),
    )
    status = told(seen)
    one = status.participants[1]
    assert (one.name, one.state, one.rtt_ms, one.view) == ("n1", "suspect", 25.0, "0000000000000abc")
    assert one.suspected_by == ("n2", "n3"), "those whom it knows, by name"
    assert (status.beyond, status.split, status.health) == (("n2", "n3"), ("n1",), 2)
    assert status.refused == {"bad signature": 2, "not of this run": 3}
    assert status.participants[0].view == f"{core.view_hash:016x}", "its own is what it sees, not what it was told"


def test_throughput_and_data_come_from_the_newest_commit_record(mesh: SmallMesh) -> None:
    known = {peer: replace(record, throughput=5.0) for peer, record in mesh.cores[0].records.items()}
    core = Seen(mesh.cores[0], records=known)
    assert {(one.tokens_per_s, one.data_ok) for one in told(core).participants} == {(5.0, True)}

    def prepare(node: Any) -> None:
        old = commit_record(0, throughput={"n2": 1.0}, sources=[], hashes={"n0": "h"})
        new = commit_record(1, throughput={"n1": 70.0}, sources=["n1"], hashes={"n1": "h", "n2": "h"})
        node.log.records = deque([old, new])

    status = told(core, prepare=prepare)
    found = {one.name: (one.tokens_per_s, one.data_ok) for one in status.participants}
    # n2 took part without being a source. n0 and n3 did not take part, so their data counts as right.
    assert found == {"n0": (0.0, True), "n1": (70.0, True), "n2": (0.0, False), "n3": (0.0, True)}
    assert status.latest is not None and status.latest.step == 1


@pytest.mark.parametrize(("addresses", "shown"), [((), ""), (("tcp:a:1", "tcp:b:2"), "a:1"), (("b:2",), "b:2")])
def test_the_first_address_is_shown(mesh: SmallMesh, addresses: tuple[str, ...], shown: str) -> None:
    peer = mesh.peer(1)
    known = dict(mesh.cores[0].records)
    known[peer] = replace(known[peer], addresses=addresses, state=MemberState.JOINING)
    one = told(Seen(mesh.cores[0], records=known)).participants[1]
    assert (one.address, one.state) == (shown, "joining")


def test_a_contributors_speed_comes_from_a_record_with_details_and_not_from_its_gossip(mesh: SmallMesh) -> None:
    known = {peer: replace(record, throughput=5000.0) for peer, record in mesh.cores[0].records.items()}
    node = Node(Seen(mesh.cores[0], records=known))
    node.log.records = deque([commit_record(0, throughput={"n1": 70.0, "n2": 60.0}), commit_record(1, throughput={})])
    node.log.gets_summaries = True
    contributors = frozenset(peer for peer, record in known.items() if record.name == "n1")
    decision = SimpleNamespace(contributors=contributors)
    protocol = SimpleNamespace(context=SimpleNamespace(decision=decision, placement=PlacementPolicy()))
    speeds = {one.name: one.tokens_per_s for one in status_snapshot._members(node, node.gossip.core, protocol)}
    assert (speeds["n1"], speeds["n2"]) == (70.0, 5000.0)
