"""What a participant's machine is there for, and what follows for its devices, memory and disk.

In the core, every participant computes its stage. An extension supplies other roles in its `shard_hooks.py`.
"""

from __future__ import annotations

from collections.abc import Callable

from actors.interface.overrides import settings_of
from actors.interface.shard_needs import ShardNeeds
from actors.interface.spec import ParticipantSections, ParticipantSpec
from actors.transport.emulation.config import EmulateConfig
from sharding.config import LayoutConfig
from sharding.extensions import Hook
from sharding.local_config import LocalConfig
from sharding.plan.memory import MemoryEstimate
from sharding.plan.partition import StageSpec
from sharding.sections import Sections


class Role:
    """A participant that computes its stage, on the devices that `local` describes."""

    names: tuple[str, ...] = ()
    """The words by which a `who` in the settings means all participants with this role."""
    begins_as_spare = False
    """Whether it follows its stage without working, as long as others work."""
    is_spread_over_nodes = False
    """Whether it gets its node after all others, apart from those of its stage. Otherwise Ray packs it."""
    reuses_processes = True
    """Whether its shards' processes may build another stage, which saves their start."""
    rarely_steps = False
    """Whether its engine mostly applies the averages of others, and so needs no state for steps of its own yet."""

    def settings[Section: (EmulateConfig, LocalConfig)](
        self, section: Section, name: str, stage: int, replica: int
    ) -> Section:
        """Return a section as it is for one participant with this role."""
        return settings_of(section, name, stage, replica)

    def needs(
        self, usual: ShardNeeds, run: ParticipantSections, stage: StageSpec, common: LocalConfig, common_gpus: float
    ) -> ShardNeeds:
        """Return what its shards reserve of Ray. `common` and `common_gpus` are the run's, without overrides."""
        return usual

    def shard_memory(self, spec: ParticipantSpec) -> MemoryEstimate | None:
        """Return the memory of each of its shards; None if that is the usual estimate for its stage."""
        return None

    def returns_freed_memory(self, spec: ParticipantSpec) -> bool:
        """Whether its shards give freed memory back to the system at once. That would slow down every pass."""
        return False

    def write_patience_s(self, usual_s: float) -> float:
        """Return how long an update waits for a state that is being written, before the rest of that is copied."""
        return usual_s


_FOUNDING_ROLES: Hook[Callable[[LayoutConfig, int, int], Role | None]] = Hook("actors", "shard_hooks", "founding_role")
_ROLES: Hook[Callable[[ParticipantSpec], Role | None]] = Hook("actors", "shard_hooks", "role")
_SPARES_DISKS: Hook[Callable[[Sections], bool]] = Hook("actors", "shard_hooks", "spares_disks")


def founding_role(layout: LayoutConfig, stage: int, replica: int) -> Role:
    """Return the role of the first participant that has this number among those of its stage."""
    return next(filter(None, (role(layout, stage, replica) for role in _FOUNDING_ROLES.all())), Role())


def role_of(spec: ParticipantSpec) -> Role:
    """Return a participant's role. That of a newcomer may change when it is given its stage."""
    return next(filter(None, (role(spec) for role in _ROLES.all())), Role())


def spares_disks(run: Sections) -> bool:
    """Whether states are provided from memory, and stored as rounds. Otherwise each is written as a whole."""
    return any(spares(run) for spares in _SPARES_DISKS.all())
