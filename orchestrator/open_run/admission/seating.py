"""Tells a door what the run needs: how many machines, with which links, and who should give up a seat. It is pure."""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence, Set
from operator import attrgetter
from statistics import median_high

from actors.interface.spec import step_setup
from actors.interface.status import MeshStatus, RunPhase
from actors.steps.consensus.flow_orders import MOST_STAGE_SEATS
from actors.steps.open_run import settings as open_settings
from actors.steps.open_run.flowing.useful_uplink import MBIT, Offer, needed_uplink
from actors.steps.open_run.trust.roles import HOLDER
from actors.steps.rounds.led_slot import PauseReason
from actors.steps.shared.fault_record import PATIENT_ROUNDS
from actors.steps.shared.faults import USUAL_ROUNDS
from actors.steps.shared.suspensions import suspensions_in
from orchestrator.config.checks import run_shape
from orchestrator.config.run_config import RunConfig
from orchestrator.open_run.admission.door import LEAVING_S, Door, Entry
from orchestrator.planning.layouts.open_forecasts import has_flowing_rounds
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.run.participants.specs import participant_spec
from sharding.plan.partition import partition

JOINING_S = 3600.0
"""A machine that does not compute after this long no longer keeps the queue waiting."""
TRAINING_SHARE = 0.7
"""The share of its measured peak that a card is expected to reach."""
UNKNOWN_MBPS = 10.0
"""A machine whose uplink was not measured is ranked as if it had this, or the run's minimum."""


class Seating:
    """Applies the leader's rule of `useful_uplink.py` to those who have not joined yet."""

    def __init__(self, config: RunConfig) -> None:
        layout = config.layout
        costs = StageCosts(config)
        stages = partition(costs.model, layout.stages, layout.layers_per_stage)
        opened = [costs.without_memory(stage) for stage in stages if stage.index not in layout.reserved]
        self._config = config
        self._cost = max(opened, key=attrgetter("flops"))
        self.setup = step_setup(participant_spec(config, "", 0, 0))
        self._joining_since: dict[str, float] = {}
        self._standing_by_since: dict[str, int] = {}
        """Name -> the first commit of those in a row whose records name it."""
        self._round: tuple[int, int] | None = None
        """Era and commit of the newest round whose credit is counted."""
        self._suspensions_of: tuple[int, int] | None = None
        """The same for the newest round whose suspensions are counted."""
        self._members: set[str] = set()
        """The contributors that could compute when that round had ended."""

    def review(self, door: Door, now: float, status: MeshStatus, banned: Collection[str] = ()) -> None:
        """Let the door look at the run."""
        seated = door.seated
        asking = door.asking(now)
        standing_by = dict(status.latest.standing_by) if status.latest else {}
        for entry in seated:
            if not entry.dismissal:
                entry.limit_mbps = standing_by.get(entry.seat, 0.0) / MBIT
        for entry in (*seated, *asking):
            entry.claimed_speed = self._speed(entry)
        self._note_round(door, now, status)
        for entry in (*seated, *asking):
            entry.speed = entry.earned_speed or entry.claimed_speed
        door.needed_mbps = self._needed_mbps(status, seated, asking)
        self._dismiss_idle(door, now, status, standing_by)
        self._joining_since = {name: self._joining_since.get(name, now) for name in joining(status)}
        stuck = {name for name, since in self._joining_since.items() if now - since > JOINING_S}
        stuck |= {entry.seat for entry in seated if entry.dismissal and now - entry.dismissed_at > LEAVING_S}
        # A seat without work is offered at once, since its successor needs a round.
        stuck |= {entry.seat for entry in seated if entry.was_idle or (entry.limit_mbps and door.lack_of(entry))}
        self._dismiss_surplus(door, now, status, standing_by)
        stuck |= self._review_suspensions(door, now, status, stuck)
        door.look(now, room(self._config, status, stuck), present(status), banned)
        if status.phase == RunPhase.TRAINING and free_seats(self._config, status, stuck) <= 0:
            door.free_idle_seats(now)
            door.displace(now)

    def _note_round(self, door: Door, now: float, status: MeshStatus) -> None:
        """Count the credit of a new round. A newcomer is judged once it has had a whole one, or its time to join."""
        record = status.latest
        if record is None or (record.era, record.commit) == self._round:
            return
        for entry in door.seated:
            if not entry.dismissal:
                entry.limit_is_down = entry.seat in record.thin_downlinks
        if len(set(record.stages.values())) < self._config.layout.stages:
            return  # the observer lacks the details, which a later status may have
        self._round = (record.era, record.commit)
        members = present(status) - joining(status)
        throughout = members & self._members
        self._members = members
        work = status.round_work or {name: len(indices) for name, indices in record.work.items()}
        if len({record.stages.get(name) for name in work if work[name]}) < self._config.layout.stages:
            return  # a stage has lost all its work
        seated = (entry for entry in door.seated if entry.has_come and not entry.dismissal)
        judged = [
            entry
            for entry in seated
            if entry.seat in throughout or now - max(entry.seated_at, entry.credited_at) > JOINING_S
        ]
        _note_round(now, judged, work, record.stages)
        door.changed |= bool(judged)

    def _review_suspensions(self, door: Door, now: float, status: MeshStatus, stuck: set[str]) -> set[str]:
        """Return the seats that a suspension frees. Their machines leave if another waits, or if it is a long one."""
        record = status.latest
        suspensions = suspensions_in(record)
        if record is not None and (record.era, record.commit) != self._suspensions_of:
            self._suspensions_of = (record.era, record.commit)
            door.end_round()
        is_awaited = any(not door.lack_of(entry) for entry in door.asking(now))
        is_wanted = is_awaited and free_seats(self._config, status, stuck) <= 0
        for entry in door.seated:
            suspension = suspensions.get(entry.seat)
            if entry.dismissal or suspension is None or suspension.rounds < USUAL_ROUNDS or not suspension.rounds_left:
                continue
            entry.rounds_out = suspension.rounds_left
            entry.fault = suspension.reason
            entry.has_stood_by = True
            entry.idle_rounds = 0  # or it would be sent away a second time, and by the hour
            if is_wanted or suspension.rounds > PATIENT_ROUNDS:
                door.dismiss_suspended(now, entry, may_pass=suspension.fault.rule.may_pass)
        return {entry.seat for entry in door.seated if entry.rounds_out}

    def _speed(self, entry: Entry) -> float:
        """Return a machine's tokens/s on its card or over its link, whichever is less."""
        flops = 1e12 * TRAINING_SHARE * max(entry.applicant.tflops, self._config.public.min_tflops)
        return min(flops / self._cost.flops, self._uplink(entry) / self._cost.sent)

    def _uplink(self, entry: Entry) -> float:
        return MBIT * (entry.up_mbps or self._config.public.min_up_mbps or UNKNOWN_MBPS)

    def _needed_mbps(self, status: MeshStatus, seated: Sequence[Entry], asking: Sequence[Entry]) -> float:
        """Slow homes may help together, although none would alone. Those who only ask cannot raise the bar."""
        if not open_settings.has_flowing_rounds(self.setup):
            return 0.0
        setup = self.setup.steered(status.changes)
        homes = present(status)
        members = {one.name for one in (*status.votes, *status.non_voters)}
        computing = [one for one in status.participants if one.name in members and one.tokens_per_s > 0]
        cards = [one.tokens_per_s for one in computing if one.name not in homes and one.role != HOLDER]
        if len(cards) < len(setup.layout.reserved):
            return 0.0
        crowd = [Offer(entry.claimed_speed, self._uplink(entry)) for entry in seated]
        # Of those that other doors have admitted, only the speed is known, and so the least uplink.
        others = homes - {entry.seat for entry in seated}
        crowd += [
            Offer(one.tokens_per_s, one.tokens_per_s * self._cost.sent) for one in computing if one.name in others
        ]
        best = heapq.nlargest(_most_seats(self._config) - len(crowd), asking, key=attrgetter("claimed_speed"))
        larger = crowd + [Offer(entry.claimed_speed, self._uplink(entry)) for entry in best]
        return min(needed_uplink(setup, cards, crowd), needed_uplink(setup, cards, larger)) / MBIT

    def _dismiss_surplus(self, door: Door, now: float, status: MeshStatus, standing_by: Collection[str]) -> None:
        """A machine may work again after its seat was given away. It stays only until its successor computes."""
        for entry in door.seated:
            entry.has_stood_by |= entry.seat in standing_by
        leaving = {entry.seat for entry in door.seated if entry.dismissal}
        working = present(status) - joining(status) - leaving - set(standing_by)
        working -= {entry.seat for entry in door.seated if entry.rounds_out}
        returned = [entry for entry in door.seated if entry.has_stood_by and entry.seat in working]
        for entry in heapq.nsmallest(len(working) - _most_seats(self._config), returned, key=attrgetter("speed")):
            door.dismiss(now, entry, "the run has more machines than seats, and this one has had to stand by")

    def _dismiss_idle(self, door: Door, now: float, status: MeshStatus, standing_by: Collection[str]) -> None:
        """Free a seat whose machine has stood by for two rounds, unless those who are coming will make it useful."""
        commit = status.latest.commit if status.latest else 0
        self._standing_by_since = {name: self._standing_by_since.get(name, commit) for name in standing_by}
        for entry in door.seated:
            if self._standing_by_since.get(entry.seat, commit) < commit and (lack := door.lack_of(entry)):
                door.dismiss(now, entry, lack)


# How many more contributors a run can take now. Pure functions.

CHECKED_REPLICAS = 3
"""Wrong work is convicted only among this many replicas, so a stage takes them also if it gets no faster."""
HEADROOM = 1.25
"""Open stages may be this much faster than the slowest reserved one, since somebody is always leaving."""
SOURCES = 3
"""A newcomer fetches its state from at least this many replicas, where a stage has them."""
MAX_MEMBERS = 1000


def present(status: MeshStatus) -> set[str]:
    """Return the names of the contributors' machines that have a stage, and of all that wait for one."""
    return {one.name for one in status.contributors if not one.is_convicted} | set(status.without_stage)


def joining(status: MeshStatus) -> set[str]:
    """Return those of `present` that do not compute yet."""
    return present(status) - {one.name for one in (*status.votes, *status.non_voters)}


def room(config: RunConfig, status: MeshStatus, stuck: Set[str] = frozenset()) -> int:
    """Return how many machines may be admitted: as many as the replicas can feed at once, and as the run can use.

    `stuck`: those that have been joining, or leaving, for too long to keep others waiting.
    """
    if status.phase != RunPhase.TRAINING and PauseReason.NO_CARD.value not in status.paused:
        return 0
    members = _members(status)
    coming = len(present(status) - stuck - members)
    opened = [replicas for stage, replicas in _speeds(config, status).items() if stage not in config.layout.reserved]
    fed = sum(max(1, (len(replicas) + config.layout.holders) // SOURCES) for replicas in opened) - coming
    count = max(0, min(fed, free_seats(config, status, stuck), MAX_MEMBERS - len(members) - coming))
    return count if run_shape(config).can_begin(len(members) + coming + count) else 0


def _most_seats(config: RunConfig) -> int:
    """Return how many contributors a run takes at most. Larger stages could not check their sums."""
    layout = config.layout
    most = config.public.max_contributors or MAX_MEMBERS
    if has_flowing_rounds(config):
        most = min(most, MOST_STAGE_SEATS * (layout.stages - len(layout.reserved)))
    return most


def free_seats(config: RunConfig, status: MeshStatus, stuck: Set[str] = frozenset()) -> int:
    """Return how many more machines the run can use."""
    here = present(status) - stuck
    free = _most_seats(config) - len(here)
    if config.public.max_contributors:
        return free
    speeds = _speeds(config, status, stuck)
    wanted = HEADROOM * min(sum(speeds.pop(stage)) for stage in config.layout.reserved)
    microbatches = config.steering.after(status.changes).newest.train.num_microbatches
    lacking = sum(_lacking(replicas, wanted, microbatches) for replicas in speeds.values())
    return min(free, lacking - len(here - _members(status)))


def _members(status: MeshStatus) -> set[str]:
    return {one.name for one in (*status.votes, *status.non_voters)}


def _speeds(config: RunConfig, status: MeshStatus, without: Set[str] = frozenset()) -> dict[int, list[float]]:
    """Return stage -> the tokens/s of the members that compute it."""
    members = _members(status) - without
    speeds: dict[int, list[float]] = {stage: [] for stage in range(config.layout.stages)}
    for one in status.participants:
        if one.name in members and one.role != HOLDER:
            speeds[one.stage].append(one.tokens_per_s)
    return speeds


def _lacking(speeds: list[float], wanted: float, microbatches: int) -> int:
    """Return how many more replicas like its own a stage can use. Each needs a microbatch in every step."""
    measured = [speed for speed in speeds if speed > 0]
    needed = math.ceil(wanted * len(measured) / sum(measured)) if measured else 0
    return max(0, max(CHECKED_REPLICAS, min(needed, microbatches)) - len(speeds))


# What the machines of a door have earned in the run's rounds, as against what they have claimed. Pure.

FADE = 0.75
"""The weight of earlier rounds in a machine's earned speed."""
FEWEST_PEERS = 3
"""A machine is compared with those of its own stage if that has this many, and otherwise with all."""


def _note_round(now: float, entries: Sequence[Entry], work: Mapping[str, int], stages: Mapping[str, int]) -> None:
    """Take the credit of a round, for the machines that were there throughout.

    Nobody computes all the time, so credit is not compared with a claim directly. It is converted into a speed at the
    rate at which a typical machine has turned its claim into credit.

    Args:
        now: the time.
        entries: those machines.
        work: name -> its credited microbatches.
        stages: name -> its stage.
    """
    credited = [entry for entry in entries if work.get(entry.seat) and entry.claimed_speed]
    by_stage: defaultdict[int, list[Entry]] = defaultdict(list)
    for entry in credited:
        by_stage[stages[entry.seat]].append(entry)
    for entry in entries:
        entry.rounds += 1
        if not work.get(entry.seat):  # a lost round may be the run's fault, so only several in a row count
            entry.idle_rounds += 1
            continue
        entry.idle_rounds = 0
        entry.credited_at = now
        if not entry.claimed_speed:
            continue
        peers = by_stage[stages[entry.seat]]
        if len(peers) < FEWEST_PEERS:
            peers = credited
        usual_rate = median_high(work[peer.seat] / peer.claimed_speed for peer in peers)
        usual_work = median_high(work[peer.seat] for peer in peers)
        entry.earned_speed = _faded(entry.earned_speed, work[entry.seat] / usual_rate)
        entry.relative_work = _faded(entry.relative_work, work[entry.seat] / usual_work)


def _faded(known: float, new: float) -> float:
    return FADE * (known or new) + (1 - FADE) * new
