"""What the step protocol knows of the snapshots on all nodes of a Ray cluster. `actors.keeping` copies them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class KnownCopies:
    """It stays empty in a run that copies no snapshots."""

    commits: tuple[frozenset[int], ...] = ()
    """For each stage, the commits of which a reachable participant has a snapshot."""
    safe_commit: int = -1
    """The newest commit whose snapshots have reached the keepers of all stages."""
    nodes: int = 0
    """The nodes that have a participant."""
    replica_nodes: tuple[int, ...] = ()
    """For each stage, the nodes that have a replica of it, and stay."""
    has_ending_stage: bool = False
    """Whether some stage has only replicas that leave."""

    def commits_of(self, stage: int) -> frozenset[int]:
        """Return the commits that a participant of this stage can fetch."""
        return self.commits[stage] if 0 <= stage < len(self.commits) else frozenset()

    def newest_common(self, step: int) -> int | None:
        """Return the newest commit up to `step` of which every stage has a snapshot; None without one."""
        common = frozenset.intersection(*self.commits) if self.commits else frozenset()
        return max((commit for commit in common if commit <= step), default=None)
