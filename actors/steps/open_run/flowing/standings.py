"""What a leader remembers about members from round to round: who gets less work, and who stands by."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from statistics import median_low

from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.open_run.flowing.useful_uplink import MEASURING_ERROR, Offer, needed_uplink
from actors.steps.shared.faults import USUAL_ROUNDS, Fault
from actors.steps.shared.measured_speeds import SLOWEST_UPLINK
from actors.steps.shared.stage_assignment import serving
from actors.steps.shared.step_state import StepContext

SHARPEST_CUT = 0.1
LEAST_TRUST = 0.02
RECOVERY = 1.5
"""A late member's share of the work falls with the share that it has delivered, and grows by this in each step."""
EXCUSED = 0.6
"""A member that has delivered this share keeps its work. The drop has emptied its queue; a cut would fill others."""
MAX_SILENT_STEPS = 3
NOISE = 1.1
"""Speeds within this factor of the median count as equal. The lengths of the queues even out the rest."""


class Standings:
    """Nothing here is decided or stored. A new leader begins without it, which costs one more deadline for each."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._trust: dict[str, float] = {}
        """Member -> the share of its speed that plans count on, if that is below 1."""
        self._blamed: set[str] = set()
        """Those who were late in the step under way."""
        self._silent: dict[str, int] = {}
        """Member -> the steps in a row in which it has delivered nothing."""
        self.needed_uplink = 0.0
        """The bytes/s that a contributor needs in each direction to help in this round."""
        self.standing_by: dict[str, float] = {}
        """Contributor that has less -> the bytes/s of its slower direction. It works again as soon as it helps."""
        self.adding_nothing: dict[str, float] = {}
        """Member whose sums were refused -> the rounds until it may add chunks again."""
        self._unheard: dict[str, int] = {}
        """Suspended contributor -> the rounds in a row in which its trial slices or its report have not arrived."""

    def speeds(self, replicas: Sequence[str]) -> dict[str, float]:
        """Return the tokens/s by which the replicas of one stage get their work."""
        context = self._context
        measured = [context.speeds.of(peer) for peer in replicas if context.speeds.measured(peer)]
        usual = median_low(measured or [1.0])
        found = {}
        for peer in replicas:
            speed = context.speeds.of(peer) if context.speeds.measured(peer) else usual
            if usual / NOISE < speed < usual * NOISE:
                speed = usual
            found[peer] = speed * self._trust.get(peer, 1.0)
        return found

    def blame(self, delivered: Mapping[str, float]) -> list[str]:
        """Give late members less work, by the share that each has delivered. Return those that deliver nothing."""
        delivered = {peer: share for peer, share in delivered.items() if share < EXCUSED}
        for peer in delivered.keys() - self._blamed:
            self._trust[peer] = max(LEAST_TRUST, self._trust.get(peer, 1.0) * max(SHARPEST_CUT, delivered[peer]))
            self._silent[peer] = self._silent.get(peer, 0) + 1
        self._blamed.update(delivered)
        return [peer for peer in delivered if self._silent.get(peer, 0) >= MAX_SILENT_STEPS]

    def is_failing(self, peer: str) -> bool:
        """Whether a member has lately delivered so little that it gets far less work than its speed suggests."""
        return self._trust.get(peer, 1.0) < EXCUSED

    def delivered(self, route: Collection[str]) -> None:
        """A microbatch has come back on this route."""
        for peer in self._silent.keys() & route:
            del self._silent[peer]

    def end_step(self) -> None:
        """Try more work with those who were not late."""
        for peer in self._trust.keys() - self._blamed:
            self._trust[peer] *= RECOVERY
            if self._trust[peer] >= 1:
                del self._trust[peer]
        self._blamed.clear()

    def probes(self, peer: str) -> bool:
        """Whether a member is suspended until it has measured a good uplink."""
        cause = self.cause(peer)
        return cause is not None and cause.may_be_uplink

    def cause(self, peer: str) -> Fault | None:
        """Return why a member gets no work; None if it does."""
        return self._context.faults.cause(peer) or (Fault.THIN if peer in self.standing_by else None)

    def review_uplinks(self) -> None:
        """Find the rate that links need in the next round, and those who lack it."""
        context = self._context
        speeds = context.speeds
        contributors = context.decision.contributors
        computing = serving(context)
        uplinks = {peer: speeds.links([peer])[0] for peer in computing if speeds.has_uplink(peer)}
        uplinks = {peer: rate for peer, rate in uplinks.items() if peer in contributors and self._is_reading(peer)}
        believed = self.speeds([peer for peer, rate in uplinks.items() if rate > SLOWEST_UPLINK])
        homes = [Offer(speed, uplinks[peer]) for peer, speed in believed.items()]
        cards = [speeds.of(peer) for peer in computing if peer not in contributors]
        self.needed_uplink = needed_uplink(context.setup, cards, homes)
        self.standing_by = {peer: rate for peer, rate in uplinks.items() if rate < self.least_rate}

    @property
    def least_rate(self) -> float:
        """The bytes/s below which a contributor stands by."""
        return MEASURING_ERROR * self.needed_uplink

    def _is_reading(self, peer: str) -> bool:
        """Whether a member's rate is one that it has reported. A suspension sets its uplink to the lowest rate, too."""
        context = self._context
        if context.speeds.links([peer])[0] > SLOWEST_UPLINK:
            return True
        is_reset = context.faults.was_suspended(peer) and not context.speeds.is_downlink_slower(peer)
        return not is_reset

    def end_round(self) -> None:
        """Forget those who have gone."""
        members = self._context.view.peers
        self._silent = {peer: steps for peer, steps in self._silent.items() if peer in members}
        self.adding_nothing = {peer: rounds - 1 for peer, rounds in self.adding_nothing.items() if rounds}

    def note_probes(self, reports: Mapping[str, ReadyToCommit]) -> None:
        """Take the reports with which a round ends. A false word for a member costs no more than a try with it."""
        context = self._context
        heard = {peer for sender, report in reports.items() for peer in report.probed_by if peer != sender}
        unheard = (peer for peer in context.decision.contributors if peer not in heard or peer not in reports)
        self._unheard = {peer: self._unheard.get(peer, 0) + 1 for peer in unheard if self.probes(peer)}

    def may_return(self, peer: str) -> bool:
        """Whether it has measured a good link, and has shown that it can take part in an average.

        A short average may be over before the slices of a far home arrive, so the latter holds only for some rounds.
        """
        (rate,) = self._context.speeds.links([peer])
        has_shown = not 0 < self._unheard.get(peer, 0) <= USUAL_ROUNDS
        return not self.probes(peer) or (has_shown and rate > SLOWEST_UPLINK and rate >= self.least_rate)
