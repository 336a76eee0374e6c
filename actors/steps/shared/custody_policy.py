"""The policy for who keeps a stage's state, provides it to others and saves it.

The parts that fetch, provide, save and check a state ask `context.custody`. By default all replicas are equal. An open
run overrides that, because it relies on *holders*, trusted members that keep a stage's state while strangers compute. A
*fetcher* is a replica that is catching up. See `policies.py` for how an extension supplies its answers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence


class CustodyPolicy:
    """All replicas of a stage keep its state alike, and are as fast as each other. `open_run/holders/` overrides it."""

    # Fetching a state

    def is_trusted_source(self, peer: str) -> bool:
        """Whether a stage's state may be taken on this participant's word. Any replica has the same one."""
        return True

    def history_keepers(self, replicas: Iterable[str]) -> list[str]:
        """Return the replicas that keep earlier averages even if nobody is fetching: none, as that costs memory."""
        return []

    def always_asked(self, able: Sequence[str]) -> list[str]:
        """Return the replicas that a fetcher asks also in a large mesh, because no other's offer would do."""
        return []

    def chunk_helpers(self, able: Sequence[str]) -> list[str]:
        """Return the replicas that are no trusted sources, and may yet send chunks for which one has given hashes."""
        return []

    def snapshot_to_replay(self) -> int | None:
        """Return an earlier commit that new shards load, so that they have to fetch only the averages since then."""
        return None

    # Providing it

    @property
    def spares_disks(self) -> bool:
        """Whether states are provided from memory, and stored as rounds. Both need a state that lasts for a round."""
        return False

    @property
    def exports_outdated_state(self) -> bool:
        """Whether this replica writes a file for fetchers if the state in its memory has changed under them."""
        return True

    def most_fetchers(self, peer: str, usual: int) -> float:
        """Return the limit on simultaneous fetchers at this replica, up to which it still accepts this peer."""
        return usual

    def kept_averages(self, usual: int) -> int:
        """Return how many averages this replica keeps for fetchers."""
        return usual

    # Saving it

    def snapshot_interval(self, configured: int) -> int:
        """Return the steps between two snapshots of this replica; 0 for none."""
        return configured

    def checkpoint_writers(self, stages: dict[str, int]) -> dict[str, int]:
        """Return peer -> stage for the replicas that write a checkpoint. The more do, the smaller each part is."""
        return stages

    # Waiting for it

    def patience_s(self, stage: int, usual_s: float) -> float:
        """Return how long to wait for a member that may still have a lost stage."""
        return usual_s

    def view_changed(self) -> None:
        """Called when a slot has begun, in which stages may have other members."""

    def link_changed(self, peer: str) -> None:
        """Called when a peer has come into reach, or has gone out of it."""

    # Computing a pass again, to check it

    def extra_compute_s(self, peer: str) -> float:
        """Return how much longer than the usual timeouts a member may take for a job."""
        return 0.0

    def takes_checks(self, peer: str, *, is_disputed: bool) -> bool:
        """Whether a replica may be asked to compute a pass again. `is_disputed`: another one has disagreed with it."""
        return True

    def queues_checks(self) -> bool:
        """Whether this replica takes a pass on while it still computes another."""
        return True

    def overrules_others(self, peer: str) -> bool:
        """Whether those who disagree with this replica are no longer asked. Among equals, either may be wrong."""
        return False
