"""What an open run changes in the roles of machines, and in the memory of shards. Every run imports this file."""

from __future__ import annotations

from actors.interface.role import Role
from actors.interface.spec import ParticipantSpec
from actors.steps.open_run.settings import has_holders
from sharding.config import LayoutConfig
from sharding.sections import Sections


def replica_counts(run: Sections) -> tuple[int, int] | None:
    """Contributors come and go, so a replica may be alone or share its stage, however many founders there are."""
    return (1, 2) if run.layout.reserved_stages else None


def spares_disks(run: Sections) -> bool:
    """Holders save in every round. Both ways of sparing their disks need a state that lasts for a round."""
    return has_holders(run.layout) and run.averaging.has_local_steps


def founding_role(layout: LayoutConfig, stage: int, replica: int) -> Role | None:
    """The numbers of a stage's holders follow those of its replicas."""
    return _holder() if 0 <= replica - layout.replicas < layout.holders_of(stage) else None


def role(spec: ParticipantSpec) -> Role | None:
    """Any spare becomes a holder if it is given an open stage."""
    return _holder() if is_holder(spec) else None


def is_holder(spec: ParticipantSpec) -> bool:
    """Whether a participant keeps the state of an open stage without computing it; see `layout.holders`."""
    return spec.spare and spec.stage.assigned and spec.layout.holders_of(spec.stage.index) > 0


def _holder() -> Role:
    from actors.open_run.holder import HolderRole

    return HolderRole()
