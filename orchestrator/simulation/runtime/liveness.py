"""Whether a run of whole participants goes on: what gossip knows reaches the committed view, and the run ends."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from actors.steps.protocol import StepProtocol
from orchestrator.simulation.runtime.home import Home
from orchestrator.simulation.runtime.invariants import RunInvariants
from orchestrator.simulation.world import Condition

MAX_DEAD_S = {Condition.CRASHED: 25.0, Condition.MACHINE_CRASHED: 75.0}
"""A process that is dead for longer has no vote, if steps are committed meanwhile."""
MAX_UNKNOWN_S = 150.0
"""The same for a process that died while the others restarted, so that their mesh has never heard of it."""
MAX_WITHOUT_VOTE_S = 60.0
"""A process that runs without disturbance for longer has a vote."""


class LivenessChecks:
    """Checks the committed view against the homes.

    Args:
        homes: by peer.
        invariants: know the decisions.
        broken: called with a sentence for each check that fails.
        now: returns the world's time.
    """

    def __init__(
        self,
        homes: Mapping[str, Home],
        invariants: RunInvariants,
        broken: Callable[[str], None],
        now: Callable[[], float],
    ) -> None:
        self._homes, self._invariants, self._broken, self._now = homes, invariants, broken, now
        self.disturbed_at = 0.0
        """When a fault last happened or ended."""
        self._voted_at: dict[str, float] = {}
        """Peer -> when it last had a vote."""

    def check(self, home: Home, participant: StepProtocol) -> None:
        """Check what one participant knows."""
        if participant.started and not participant.finished and participant.is_voter and not participant.paused:
            self._check_the_dead(home, participant)
        self._check_vote(home, participant)

    def _check_the_dead(self, observer: Home, participant: StepProtocol) -> None:
        context, now = participant.context, self._now()
        for member in context.view.members:
            home = self._homes[member.peer_id]
            limit = MAX_DEAD_S.get(home.condition)
            if limit is None or now - max(home.since, self.disturbed_at) < limit:
                continue
            assert observer.runtime is not None
            is_known = member.peer_id in observer.runtime.gossip.core.records
            if not is_known and now - max(observer.since, self.disturbed_at) < MAX_UNKNOWN_S:
                continue
            decided_since = context.now - context.times.decided_at < now - home.since - limit
            if decided_since:
                self._broken(f"{home.name} is dead for {now - home.since:.0f} s, and still has a vote")

    def _check_vote(self, home: Home, participant: StepProtocol) -> None:
        now = self._now()
        if participant.is_voter:
            self._voted_at[home.peer] = now
            return
        if home.peer not in self._voted_at or participant.context.process.leaving:
            return
        quiet = now - max(home.since, self.disturbed_at, self._voted_at[home.peer])  # a move costs the vote for a while
        decided_at = self._invariants.decided_at.get(max(self._invariants.decisions, default=-1), 0.0)
        decided_since = decided_at > now - quiet + MAX_WITHOUT_VOTE_S / 2
        if quiet >= MAX_WITHOUT_VOTE_S and decided_since and not participant.finished:
            self._broken(f"{home.name} runs without disturbance for {quiet:.0f} s, and has no vote")

    @property
    def finished(self) -> bool:
        """Whether the run is over for all who run. One that restarts after all others have ended only waits."""
        over = not self._invariants.missing()
        up = [home.runtime for home in self._homes.values() if home.condition in (Condition.UP, Condition.PAUSED)]
        if not up:
            return over
        return all(one and (one.phase() in ("finished", "left") or (over and one.alone)) for one in up)

    @property
    def majority_lost(self) -> bool:
        """Whether the newest view can decide nothing any more, because disks or machines with its votes are lost."""
        decisions = self._invariants.decisions
        if not decisions:
            return False
        view = decisions[max(decisions)].view
        left = [member for member in view.members if self._has_vote(self._homes[member.peer_id], member.generation)]
        return view.number > 0 and len(left) < view.quorum

    @staticmethod
    def _has_vote(home: Home, generation: int) -> bool:
        if home.gone or generation in home.lost_generations:
            return False
        participant = home.participant  # a process that dies while the run forms has no vote on disk
        return not home.up or participant is None or participant.context.me.generation in (0, generation)
