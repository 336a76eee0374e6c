"""Decides where a run starts further participants, and how many it asks the autoscaler for. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from actors.interface.status import RunPhase
from actors.run_events.nodes import NodeLost, ParticipantFailed, ParticipantSilent
from orchestrator.run.elastic.node_health import NodeHealth
from orchestrator.run.elastic.observation import Action, Dismiss, Kill, NodeState, Observation, ParticipantState, Start
from sharding.config import LayoutConfig

ABSENT_S = 8.0
"""A participant that is silent for this long gets a replacement, before Ray has judged its node. With less, one whose
process only restarts gets one too."""
NODE_ABSENT_S = 3.0
"""The same if its node is silent, too. A replacement for a node that was only frozen costs no step."""
SETTLE_S = 5.0
"""A newcomer reserves its own room when it has started. Until Ray shows that, its node seems to have more room."""
VERDICT_S = 10.0
"""Ray may report an actor's death before the driver sees that its node is dead. Within this time, that is one loss."""
AFTER_NOTICE_S = 20.0
"""A node gets no newcomer for this long after the end that it was warned of. Ray needs the time to notice that end."""
SICK_S = 60.0
"""A run that cannot train without a sick node waits this long for another one."""
DISMISS_AGAIN_S = 30.0
"""A process that restarts forgets that it was asked to leave."""

# How long a node gets no newcomer after one has failed there. The time doubles with each further failure.
FIRST_BACKOFF_S = 15.0
MAX_BACKOFF_S = 1800.0


class Growth:
    """Follows a run through all its launches. A stage has no work for more replicas than a step has `microbatches`."""

    def __init__(self, layout: LayoutConfig, microbatches: int) -> None:
        self._stages = layout.stages
        self._workers = layout.stages * max(layout.replicas, min(layout.max_replicas, microbatches))
        self._spares = layout.stages * layout.spares
        self._fewer_stages = 0
        """The stages of a launch that has fewer than the layout. It has one participant for each."""
        self.lacking = 0
        """The participants for which the cluster has no room."""
        self._avoided_until: dict[str, float] = {}
        self._failures = Counter[str]()
        """The participants that have failed on each node."""
        self._node_names: dict[str, str] = {}
        self._going: set[str] = set()
        """The participants whose end is accounted for."""
        self._told_silent: set[str] = set()
        self._just_died: dict[tuple[str, str], float] = {}
        """(Node, participant) -> when the participant was found dead on a node that seemed alive."""
        self._started_at: dict[str, float] = {}
        """When each node has last had a participant that was starting."""
        self._health = NodeHealth()
        self._admitted: set[str] = set()
        """The participants that have been members, and so may have a stage's state."""
        self._dismissed_at: dict[str, float] = {}

    @property
    def wanted(self) -> int:
        """The number of participants that the run wants."""
        return self._workers + self._spares

    @property
    def replicas(self) -> int:
        """The replicas that the run wants for each stage."""
        return self._workers // self._stages

    @property
    def avoided(self) -> frozenset[str]:
        """The nodes that get no participant for now."""
        return frozenset(self._avoided_until)

    def launched(self, stages: int) -> None:
        """The run has new participants, in so many stages."""
        self._fewer_stages = stages if stages < self._stages else 0
        self._going.clear()
        self._admitted.clear()
        self._dismissed_at.clear()

    def room(self, now: float, nodes: Mapping[str, NodeState]) -> dict[str, int]:
        """Return for each node that may get participants how many fit."""
        self._avoided_until = {node: until for node, until in self._avoided_until.items() if until > now}
        return {node: state.room for node, state in nodes.items() if state.room and node not in self._avoided_until}

    def note(self, now: float, seen: Observation) -> Iterator[Action]:
        """Take note of who has gone or will go, and yield what the user should know."""
        lost: dict[str, list[str]] = {}
        for (node, name), died_at in list(self._just_died.items()):
            if now - died_at > VERDICT_S:
                del self._just_died[node, name]
            elif node not in seen.nodes:
                del self._just_died[node, name]
                lost.setdefault(node, []).append(name)
        for one in seen.participants:
            if one.name in self._going:
                continue
            if one.phase == RunPhase.STARTING:
                self._started_at[one.node] = now
            if one.notice_s is not None:
                self._avoided_until[one.node] = now + one.notice_s + AFTER_NOTICE_S
            elif one.phase == RunPhase.LEFT:  # a user has sent it away
                self._workers = max(self._stages, self._workers - (not one.is_spare))
                self._spares = max(0, self._spares - one.is_spare)
            elif one.phase in (RunPhase.STOPPED, RunPhase.FINISHED, RunPhase.FAILED) and not one.is_at_fault:
                pass
            elif one.node not in seen.nodes:
                lost.setdefault(one.node, []).append(one.name)
            elif one.phase == RunPhase.FAILED:
                yield ParticipantFailed(one.name, one.end_reason)
                self.failed_on(now, one.node)
            elif one.is_dead:
                self._just_died[one.node, one.name] = now
                if not one.is_member:
                    self.failed_on(now, one.node)
            else:
                continue
            self._going.add(one.name)
        for node, names in lost.items():
            yield NodeLost(self._node_names.get(node, node), tuple(names))
        yield from self._note_silence(seen)
        yield from self._note_health(now, seen)
        used = {one.node for one in seen.participants} | {node for node, _ in self._just_died}
        self._node_names = {node: name for node, name in self._node_names.items() if node in used}
        self._node_names |= {node: seen.nodes[node].name for node in used & seen.nodes.keys()}

    def _note_silence(self, seen: Observation) -> Iterator[Action]:
        silent = {one.name: one for one in seen.participants if one.silent_s and one.name not in self._going}
        self._told_silent.intersection_update(silent)
        if seen.status is None:
            return
        members = {one.name for one in (*seen.status.votes, *seen.status.non_voters)}
        for name, one in silent.items():
            is_left_out = one.is_member and one.view < seen.status.committed_view and name not in members
            if is_left_out and name not in self._told_silent:
                self._told_silent.add(name)
                yield ParticipantSilent(name, seen.nodes[one.node].name)

    def _note_health(self, now: float, seen: Observation) -> Iterator[Action]:
        yield from self._health.note(now, seen)
        staying = [one for one in seen.participants if one.name not in self._going]
        self._admitted = {one.name for one in staying if one.is_member or one.name in self._admitted}
        if len({one.stage for one in staying} - {-1}) >= (self._fewer_stages or self._stages):
            for node in self._health.sick:
                self._avoided_until[node] = max(self._avoided_until.get(node, now), now + SICK_S)
        has_other_node = bool(self.room(now, seen.nodes).keys() - self._health.sick.keys())
        sizes = Counter(one.stage for one in staying)
        for one in staying:
            is_unfit = one.node in self._health.sick and one.name not in self._admitted
            # The only taker of a lost stage may still be able to load a checkpoint.
            is_needed = one.stage >= 0 and sizes[one.stage] == 1 and not has_other_node
            if is_unfit and not is_needed and one.phase != RunPhase.STARTING:
                self._going.add(one.name)
                yield Kill(one.name)

    def failed_on(self, now: float, node: str) -> None:
        """A participant could not start or work on a node, perhaps because of that node."""
        if self._avoided_until.get(node, -math.inf) <= now:  # several on one node fail together
            self._avoided_until[node] = now + min(MAX_BACKOFF_S, FIRST_BACKOFF_S * 2 ** min(self._failures[node], 16))
            self._failures[node] += 1
            self._health.start_failed(now)

    def handle(self, now: float, seen: Observation, starting: Mapping[Start, Sequence[str]]) -> Iterator[Action]:
        """Yield the participants to start or dismiss. `starting`: the starts under way, with their names."""
        counted = self._going.union(*starting.values())
        staying = [one for one in seen.participants if one.name not in counted]
        present = [one for one in staying if not is_absent(one)]
        workers = [one for one in present if not one.is_spare]
        wanted_workers = self._fewer_stages or self._workers
        wanted_spares = 0 if self._fewer_stages else self._spares
        spares = [one for one in present if one.is_spare]
        lacking_workers = wanted_workers - self._count_healthy(workers) - sum(start.workers for start in starting)
        lacking_spares = wanted_spares - self._count_healthy(spares) - sum(start.spares for start in starting)
        yield from self._dismiss_surplus(now, workers, wanted_workers)
        yield from self._dismiss_surplus(now, spares, wanted_spares)
        yield from self._dismiss_again(now, seen)

        self._started_at = {node: at for node, at in self._started_at.items() if now - at < SETTLE_S}
        self._started_at |= {start.node: now for start in starting}
        # Ray frees the room of a participant that restarts, and it needs that room again.
        in_doubt = {one.node for one in staying if one.silent_s} | self._started_at.keys()
        room = {node: count for node, count in self.room(now, seen.nodes).items() if node not in in_doubt}
        load = Counter(one.node for one in staying)
        for_workers = _spread(lacking_workers, room, load)
        for_spares = _spread(lacking_spares, room, load)
        self.lacking = max(0, lacking_workers) + max(0, lacking_spares) - for_workers.total() - for_spares.total()
        wishes = self._without_successor(workers, starting)
        if lacking_workers > len(wishes):  # a stage that has lost a replica comes first
            wishes = []
        for node in sorted(for_workers | for_spares):
            self._started_at[node] = now
            yield Start(node, for_workers[node], for_spares[node], tuple(wishes[: for_workers[node]]))
            del wishes[: for_workers[node]]

    def _count_healthy(self, participants: Sequence[ParticipantState]) -> int:
        return sum(one.node not in self._health.sick for one in participants)

    def _without_successor(self, workers: Sequence[ParticipantState], starting: Iterable[Start]) -> list[int]:
        """Return the stage of each worker on a sick node for which no newcomer is on its way."""
        stages = Counter(one.stage for one in workers if one.node in self._health.sick and one.stage >= 0)
        stages -= Counter(one.stage for one in workers if one.name not in self._admitted)
        stages -= Counter(stage for start in starting for stage in start.stages)
        return sorted(stages.elements())

    def _dismiss_again(self, now: float, seen: Observation) -> Iterator[Action]:
        living = {one.name for one in seen.participants if not one.is_dead and one.phase != RunPhase.LEFT}
        self._dismissed_at = {name: at for name, at in self._dismissed_at.items() if name in living}
        for name, dismissed_at in self._dismissed_at.items():
            if now - dismissed_at >= DISMISS_AGAIN_S:
                self._dismissed_at[name] = now
                yield Dismiss(name)

    def _dismiss_surplus(self, now: float, participants: Sequence[ParticipantState], wanted: int) -> Iterator[Action]:
        """A sick node's successor is ready, or a silent participant has returned after it was replaced.

        One on a sick node makes way, and otherwise the newest of the largest stage.
        """
        if len(participants) > wanted and all(one.is_member and not one.silent_s for one in participants):
            sizes = Counter(one.stage for one in participants)
            surplus = max(reversed(participants), key=lambda one: (one.node in self._health.sick, sizes[one.stage]))
            self._going.add(surplus.name)
            self._dismissed_at[surplus.name] = now
            yield Dismiss(surplus.name)


def is_absent(participant: ParticipantState) -> bool:
    """Whether a participant is taken to be gone, although Ray may not have judged it yet."""
    patience_s = NODE_ABSENT_S if participant.is_node_silent else ABSENT_S
    return participant.is_dead or participant.is_node_off or participant.silent_s >= patience_s


def _spread(count: int, room: dict[str, int], load: Counter[str]) -> Counter[str]:
    """Return node -> newcomers, which are taken off `room` and added to `load`. The fewer share a node, the better."""
    chosen = Counter[str]()
    for _ in range(min(count, sum(room.values()))):
        node = min((node for node, left in room.items() if left), key=load.__getitem__)
        room[node] -= 1
        load[node] += 1
        chosen[node] += 1
    return chosen
