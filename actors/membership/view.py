"""The view of the membership protocol, as the step protocol and routing read it.

This is one member's current opinion from gossip, not the view that the voters have decided. Before a run begins,
`complete` and `missing` tell whether enough participants have arrived.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from actors.membership.membership import Membership
from actors.membership.state.statements import MemberRecord, MemberState


@dataclass(frozen=True)
class Member:
    """One participant, as its record describes it."""

    peer_id: str
    """Hex of its Ed25519 public key."""
    name: str
    stage: int
    address: str
    """host:port of its listener."""
    state: MemberState = MemberState.ACTIVE

    @property
    def takes_part(self) -> bool:
        """Whether it serves a stage or waits for one."""
        return self.stage >= 0 or self.state is MemberState.JOINING


class GossipView:
    """The members in a core's view that have not left."""

    def __init__(self, core: Membership) -> None:
        self._core = core

    @property
    def members(self) -> tuple[Member, ...]:
        """All members, ordered by peer id."""
        core = self._core
        records = [core.record, *(core.records[peer] for peer in core.live)]
        present = [record for record in records if record.state is not MemberState.LEFT]
        return tuple(sorted(map(_member, present), key=lambda member: member.peer_id))

    def member(self, peer_id: str) -> Member | None:
        """Return the member with this peer id; None if it is unknown, is dead or has left."""
        record = self._core.records.get(peer_id)
        is_present = record is not None and peer_id not in self._core.departed and record.state is not MemberState.LEFT
        return _member(record) if record is not None and is_present else None


def _member(record: MemberRecord) -> Member:
    address = next((entry.removeprefix("tcp:") for entry in record.addresses if entry.startswith("tcp:")), "")
    return Member(record.peer_id, record.name, record.stage, address, record.state)


def first_members(core: Membership, founders: Mapping[str, int] | None = None) -> list[Member]:
    """Return the members with which a run can begin.

    founders: peer id -> the stage that the owner has given it, if that is known. Any record can claim a stage.
    """
    members = [member for member in GossipView(core).members if member.stage >= 0]
    return [member for member in members if not founders or founders.get(member.peer_id) == member.stage]


def complete(
    core: Membership,
    stages: int,
    replicas: int,
    founders: Mapping[str, int] | None = None,
    holders: Callable[[int], int] = lambda stage: 0,
) -> bool:
    """Return whether a run can begin: each stage has `replicas + holders(stage)` members, and no founder is absent.

    `holders` is `LayoutConfig.holders_of`: the further members with which a stage of an open run begins, which hold its
    state. It returns 0 in other runs.
    """
    counts = Counter(member.stage for member in first_members(core, founders))
    are_stages_full = all(counts[stage] >= replicas + holders(stage) for stage in range(stages))
    return are_stages_full and counts.total() >= len(founders or ())


def missing(
    core: Membership,
    stages: int,
    replicas: int,
    founders: Mapping[str, int] | None = None,
    holders: Callable[[int], int] = lambda stage: 0,
) -> str:
    """Return a phrase that names the stages without enough replicas."""
    counts = Counter(member.stage for member in first_members(core, founders))
    lacking = [stage for stage in range(stages) if counts[stage] < replicas + holders(stage)]
    parts = [f"stage {stage} has {counts[stage]} of {replicas + holders(stage)} replicas" for stage in lacking]
    return ", ".join(parts) or "every stage has its replicas"


def state_of(core: Membership, record: MemberRecord) -> str:
    """Return joining, active, draining, suspect, dead or left: the state of a member in this core's view."""
    departure = core.departed.get(record.peer_id)
    if departure is not None:
        return "left" if departure.statement is None else "dead"
    if record.peer_id in core.suspicions:
        return "suspect"
    return record.state.name.lower()
