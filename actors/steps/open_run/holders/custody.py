"""Who keeps a stage's state in a run with holders, who is believed about it, and how long the run waits for it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from actors.steps.open_run.trust.roles import is_contributor, is_holder
from actors.steps.recovery.chunking import MAX_PROVIDERS
from actors.steps.shared.custody_policy import CustodyPolicy
from actors.steps.shared.founders import founders_among
from actors.steps.shared.step_state import StepContext

MAX_FOUNDER_FETCHERS = 64
"""The most contributors that a founder serves at a time. Nobody can fetch without a founder's offer."""
HOME_AVERAGES = 2
"""A contributor keeps only these averages, since holders have the others."""
HOLDER_TIMEOUTS = 15
"""The extra time that a holder gets to compute a pass on its CPU, in multiples of `min_timeout_s`."""
ABSENCE_TIMEOUTS = 15.0
"""The minimum timeouts that a server needs to reboot. After a rollback, homes need about as long for their states."""
LOAD_BYTES_PER_S = 50e6
"""A new process builds its stage and loads a snapshot at least at this rate."""


class HolderCustody(CustodyPolicy):
    """The run relies on the founders' states alone. Holders keep them, and have little time for anything else."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.understaffed_since: dict[int, float] = {}
        """Open stage -> since when it has had too few founders."""
        self._complete_since: dict[int, float] = {}
        """Stage -> since when all its founders can be reached."""

    @property
    def _is_holder(self) -> bool:
        return is_holder(self._context, self._context.me.peer_id)

    @property
    def _is_contributor(self) -> bool:
        return is_contributor(self._context, self._context.me.peer_id)

    # Fetching a state

    def is_trusted_source(self, peer: str) -> bool:
        """Each stage has a founder, so no stranger's word is needed."""
        return not is_contributor(self._context, peer)

    def history_keepers(self, replicas: Iterable[str]) -> list[str]:
        return [peer for peer in replicas if is_holder(self._context, peer)]

    def always_asked(self, able: Sequence[str]) -> list[str]:
        """Return the founders whose hashes are believed: the holders, and others while there are only a few."""
        context = self._context
        if not context.setup.layout.holders_of(context.me.stage):
            return []
        founders = sorted(founders_among(context, able), key=lambda peer: not is_holder(context, peer))
        return founders[: max(MAX_PROVIDERS, context.setup.layout.holders)]

    def chunk_helpers(self, able: Sequence[str]) -> list[str]:
        """Contributors help each other. A founder does not depend on their links."""
        if not self._is_contributor:
            return []
        return [peer for peer in able if is_contributor(self._context, peer)]

    def snapshot_to_replay(self) -> int | None:
        """A holder that has rebooted has a recent snapshot, and the other holders have the averages."""
        context = self._context
        if not context.held.is_fresh or not self._is_holder:
            return None
        useful = (commit for commit in context.rollback_candidates if context.held.commit < commit <= context.step)
        return max(useful, default=None)

    # Providing it

    @property
    def spares_disks(self) -> bool:
        return self._context.setup.averaging.has_local_steps

    @property
    def exports_outdated_state(self) -> bool:
        """A contributor's disk is spared, since the fetchers can turn to a founder."""
        return not self._is_contributor

    def most_fetchers(self, peer: str, usual: int) -> float:
        """Strangers crowd out no founder."""
        if self._is_contributor:
            return usual
        return MAX_FOUNDER_FETCHERS if is_contributor(self._context, peer) else math.inf

    def kept_averages(self, usual: int) -> int:
        return HOME_AVERAGES if self.spares_disks and self._is_contributor else usual

    # Saving it

    def snapshot_interval(self, configured: int) -> int:
        """Holders write one in every round. Other founders keep pace: a rollback needs one commit of every stage."""
        if self._is_contributor:
            return configured
        return 1 if configured or self._is_holder else 0

    def checkpoint_writers(self, stages: dict[str, int]) -> dict[str, int]:
        """A stage's holders write it alone, so that no GPU waits for that."""
        holders = {peer for peer in stages if is_holder(self._context, peer)}
        held = {stages[peer] for peer in holders}
        return {peer: stage for peer, stage in stages.items() if peer in holders or stage not in held}

    # Waiting for it

    def patience_s(self, stage: int, usual_s: float) -> float:
        """A holder that reboots brings its stage back from its disk.

        Waiting for as long as a rollback would cost is never more than twice as dear as the better choice, as in the
        ski rental problem.
        """
        context = self._context
        setup = context.setup
        unsaved_steps = context.step - max(setup.first_commit, context.saved.newest_checkpoint[1])
        rollback_s = ABSENCE_TIMEOUTS * setup.min_timeout_s + unsaved_steps * context.times.step_s
        back_at = self._complete_since.get(stage)
        if back_at is None:
            return rollback_s
        # All are back, and have their time to load what their disks have.
        loaded_at = back_at + setup.min_timeout_s + setup.needs(stage) / LOAD_BYTES_PER_S + context.replay_s
        return min(rollback_s + context.replay_s, loaded_at - context.times.stage_lost_at.get(stage, back_at))

    def view_changed(self) -> None:
        for stage in range(self._context.setup.stages):
            self._count_founders(stage)

    def link_changed(self, peer: str) -> None:
        decision = self._context.decision
        if peer in decision.assignments and peer not in decision.contributors:
            self._count_founders(decision.assignments[peer][-1])

    def _count_founders(self, stage: int) -> None:
        """Count those to which a stage is assigned, also while they are on their way."""
        context = self._context
        decision = context.decision
        founders = {
            peer
            for peer in decision.assignments.keys() - decision.contributors
            if decision.assignments[peer][-1] == stage and not decision.is_barred(peer)
        }
        present = len(founders & context.peers.reachable)
        if present == len(founders):
            self._complete_since.setdefault(stage, context.now)
        else:
            self._complete_since.pop(stage, None)
        if present < min(2, context.setup.layout.holders_of(stage)):
            self.understaffed_since.setdefault(stage, context.now)
        else:
            self.understaffed_since.pop(stage, None)

    # Computing a pass again, to check it

    def extra_compute_s(self, peer: str) -> float:
        """A holder computes on its CPU, and a disputed pass may be ahead in its queue."""
        return HOLDER_TIMEOUTS * self._context.setup.min_timeout_s if is_holder(self._context, peer) else 0.0

    def takes_checks(self, peer: str, *, is_disputed: bool) -> bool:
        """A CPU has time only for disputes. Of several holders, the first stays free, so that no commit waits."""
        context = self._context
        member = context.view.member(peer)
        if member is None or not is_holder(context, peer):
            return True
        holders = self.history_keepers(replica.peer_id for replica in context.view.replicas(member.stage))
        reachable = [holder for holder in holders if holder in context.peers.reachable]
        is_kept_free = len(reachable) > 1 and peer == reachable[0]
        return is_disputed and not is_kept_free

    def queues_checks(self) -> bool:
        """A queue of passes on a CPU would keep a holder from applying the next average."""
        return not self._is_holder

    def overrules_others(self, peer: str) -> bool:
        """A holder is asked only to settle a dispute."""
        return is_holder(self._context, peer)
