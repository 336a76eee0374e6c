"""What the step protocol knows of the snapshots on all nodes of a Ray cluster.

`actors.keeping` copies each stage's snapshots to other nodes, its *keepers*, and the event `CopiesChanged` tells the
protocol. That decides when the next snapshot is taken, and to which commit the run can return after a loss. A stage is
*warned* if all its replicas are about to leave.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class KnownCopies:
    """The snapshots that the cluster's nodes have. All fields stay empty in a run that copies no snapshots."""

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
    warned_commit: int = -1
    """The newest commit that such a stage has saved, also if its replicas have gone since."""

    def commits_of(self, stage: int) -> frozenset[int]:
        """Return the commits that a participant of this stage can fetch."""
        return self.commits[stage] if 0 <= stage < len(self.commits) else frozenset()

    def has_outlasted_warning(self, step: int) -> bool:
        """Whether a warned stage has saved this commit, and every stage still has it, in a replica or a snapshot."""
        if step != self.warned_commit:
            return False
        stages = zip(self.replica_nodes, self.commits, strict=True)
        return self.has_ending_stage or all(nodes or step in commits for nodes, commits in stages)

    def newest_common(self, step: int) -> int | None:
        """Return the newest commit up to `step` of which every stage has a snapshot; None without one."""
        common = frozenset.intersection(*self.commits) if self.commits else frozenset()
        return max((commit for commit in common if commit <= step), default=None)
