"""What holds in every simulated mesh: who comes back is newer than its death, and in the end all views are equal."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from actors.membership.membership import Membership
from actors.membership.state.events import Changed
from actors.membership.state.profile import MembershipProfile
from actors.membership.state.statements import MemberState
from orchestrator.testing.home import Condition
from tests.worlds.nodes import Node
from tests.worlds.trace import Violation


class MeshInvariants:
    """Checks the views of all members.

    Args:
        nodes: by peer.
        violation: makes the exception for a broken invariant.
    """

    def __init__(self, nodes: Mapping[str, Node[Membership]], violation: Callable[[str], Violation]) -> None:
        self._nodes = nodes
        self._violation = violation
        self._died: dict[tuple[str, str], int] = {}
        """(Member, observer) -> incarnation with which the observer declared it dead."""

    def forget(self, observer: str) -> None:
        """A new process has seen no deaths."""
        for key in [key for key in self._died if key[1] == observer]:
            del self._died[key]

    def check_change(self, observer: Node[Membership], change: Changed) -> None:
        """A member that was declared dead comes back only with a higher incarnation."""
        core = observer.core
        key = (change.peer, observer.peer)
        record = core.records[change.peer]
        if change.what == "dead":
            self._died[key] = max(core.departed[change.peer].incarnation, record.incarnation)
        elif change.what in ("back", "joined"):
            died = self._died.pop(key, None)
            if died is not None and record.incarnation <= died:
                why = f"incarnation {record.incarnation}, and died with {died}"
                raise self._violation(f"{record.name} came back for {observer.name} with {why}")

    def present(self) -> list[Node[Membership]]:
        """Members that run and have not left."""
        return [node for node in self._nodes.values() if node.condition is Condition.UP and not node.core.left]

    def disagreement(self) -> str:
        """The first difference between a view and the truth; empty if there is none."""
        present = [node for node in self.present() if node.core.record.state is not MemberState.LEFT]
        truth = {node.peer for node in present}
        for node in present:
            live = set(node.core.live)
            missing = truth - live - {node.peer}
            extra = live - truth
            if missing or extra:
                return f"{node.name} lacks [{self._names(missing)}] and has [{self._names(extra)}] too much"
        hashes = {node.core.view_hash for node in present}
        return f"{len(hashes)} different view hashes" if len(hashes) > 1 else ""

    def _names(self, peers: set[str]) -> str:
        return " ".join(sorted(self._nodes[peer].name for peer in peers))


def settle_bound(profile: MembershipProfile, members: int) -> float:
    """Seconds within which all views are equal after the last fault.

    The worst case: a dead member was probed just before it died, by members whose local health is at its worst, and the
    address of the last one to rejoin is tried last, after the longest interval.
    """
    round_s = 2 * members * profile.probe_interval_s
    probe_s = profile.probe_timeout_s * (1 + profile.max_awareness)
    suspicion_s = profile.suspicion_s * profile.max_suspicion_factor * 2
    rejoin_s = 6 * profile.rejoin_interval(members) * max(4, members)
    return round_s + probe_s + suspicion_s + rejoin_s + profile.push_pull_interval(members)
