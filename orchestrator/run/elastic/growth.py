"""Decides where a run starts further participants, and how many it asks the autoscaler for. Pure.

`Supervisor` calls `note` at each poll, and `handle` while the run can take newcomers. A *worker* is a participant that
computes a stage, and a *spare* stands by to replace one. A node's *room* is the number of further participants that fit
on it. A *launch* is one start of the whole run, so each restart begins a new one. `node_health.py` decides which nodes
are *sick*; the *successor* of a participant on such a node takes over its stage elsewhere.
"""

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
"""Replaces `ABSENT_S` if the node is silent, too. A replacement for a node that was only frozen costs no step."""
SETTLE_S = 5.0
"""A node gets no further newcomer for this long after a start. A newcomer reserves its own room, and until Ray shows
that, its node seems to have more."""
VERDICT_S = 10.0
"""Ray may report an actor's death before the driver sees that its node is dead. Within this time, that is one loss."""
AFTER_NOTICE_S = 20.0
"""A node gets no newcomer for this long after the end that it was warned of. Ray needs the time to notice that end."""
SICK_S = 60.0
"""A run that cannot train without a sick node waits this long for another one."""
DISMISS_AGAIN_S = 30.0
"""A dismissal is repeated after this time, since a process that restarts forgets that it was asked to leave."""

# How long a node gets no newcomer after one has failed there. The time doubles with each further failure.
FIRST_BACKOFF_S = 15.0
MAX_BACKOFF_S = 1800.0


class Growth:
    """Keeps a run at its wanted size, through all its launches.

    It wants no more replicas than a step has `microbatches`, unless the layout does, since they would have no work.
    """

    def __init__(self, layout: LayoutConfig, microbatches: int) -> None:
        self._stages = layout.stages
        self._workers = layout.stages * max(layout.replicas, min(layout.max_replicas, microbatches))
        self._spares = layout.stages * layout.spares
        self._fewer_stages = 0
        """The number of stages if the launch has fewer than the layout, else 0. Each then has one participant."""
        self.lacking = 0
        """The number of wanted participants without room. `Supervisor` asks the autoscaler for their nodes."""
        self._avoided_until: dict[str, float] = {}
        self._failures = Counter[str]()
        """Node -> the number of failures there, which sets its backoff."""
        self._node_names: dict[str, str] = {}
        self._going: set[str] = set()
        """The participants that have gone or will go. `note` handles each once, and `handle` does not count them."""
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
        """Forget the participants of the previous launch. The new one has `stages` stages."""
        self._fewer_stages = stages if stages < self._stages else 0
        self._going.clear()
        self._admitted.clear()
        self._dismissed_at.clear()

    def room(self, now: float, nodes: Mapping[str, NodeState]) -> dict[str, int]:
        """Return for each node that may get participants how many fit."""
        self._avoided_until = {node: until for node, until in self._avoided_until.items() if until > now}
        return {node: state.room for node, state in nodes.items() if state.room and node not in self._avoided_until}

    def note(self, now: float, seen: Observation) -> Iterator[Action]:
        """Take note of who has gone or will go, and yield what the user should know.

        A participant goes for one of these reasons, in the order of the branches: its node was warned of its end, a
        user has sent it away, the whole run has ended, its node is lost, it has failed, or its process has died. It is
        then added to `_going`, so that `handle` no longer counts it.
        """
        lost: dict[str, list[str]] = {}
        for (node, name), died_at in list(self._just_died.items()):
            if now - died_at > VERDICT_S:
                del self._just_died[node, name]
            elif node not in seen.nodes:
                del self._just_died[node, name]
                lost.setdefault(node, []).append(name)
        for participant in seen.participants:
            if participant.name in self._going:
                continue
            if participant.phase == RunPhase.STARTING:
                self._started_at[participant.node] = now
            if participant.notice_s is not None:
                self._avoided_until[participant.node] = now + participant.notice_s + AFTER_NOTICE_S
            elif participant.phase == RunPhase.LEFT:  # a user has sent it away
                # It is not replaced, so the run wants one worker or one spare less.
                if participant.is_spare:
                    self._spares = max(0, self._spares - 1)
                else:
                    self._workers = max(self._stages, self._workers - 1)
            elif (
                participant.phase in (RunPhase.STOPPED, RunPhase.FINISHED, RunPhase.FAILED)
                and not participant.is_at_fault
            ):
                pass  # it has ended with the whole run
            elif participant.node not in seen.nodes:
                lost.setdefault(participant.node, []).append(participant.name)
            elif participant.phase == RunPhase.FAILED:
                yield ParticipantFailed(participant.name, participant.end_reason)
                self.failed_on(now, participant.node)
            elif participant.is_dead:
                self._just_died[participant.node, participant.name] = now
                if not participant.is_member:
                    self.failed_on(now, participant.node)
            else:
                continue
            self._going.add(participant.name)
        for node, names in lost.items():
            yield NodeLost(self._node_names.get(node, node), tuple(names))
        yield from self._note_silence(seen)
        yield from self._note_health(now, seen)
        used = {participant.node for participant in seen.participants} | {node for node, _ in self._just_died}
        self._node_names = {node: name for node, name in self._node_names.items() if node in used}
        self._node_names |= {node: seen.nodes[node].name for node in used & seen.nodes.keys()}

    def _note_silence(self, seen: Observation) -> Iterator[Action]:
        """Report, once each, the silent members that the mesh has dropped from its view."""
        silent = {state.name: state for state in seen.participants if state.silent_s and state.name not in self._going}
        self._told_silent.intersection_update(silent)
        if seen.status is None:
            return
        members = {state.name for state in (*seen.status.votes, *seen.status.non_voters)}
        for name, state in silent.items():
            is_left_out = state.is_member and state.view < seen.status.committed_view and name not in members
            if is_left_out and name not in self._told_silent:
                self._told_silent.add(name)
                yield ParticipantSilent(name, seen.nodes[state.node].name)

    def _note_health(self, now: float, seen: Observation) -> Iterator[Action]:
        """Keep newcomers off sick nodes, and kill the participants there that have never been admitted."""
        yield from self._health.note(now, seen)
        staying = [state for state in seen.participants if state.name not in self._going]
        self._admitted = {state.name for state in staying if state.is_member or state.name in self._admitted}
        served_stages = {state.stage for state in staying} - {-1}  # -1: it has no stage yet
        # While a stage has no participant, the avoidance is not renewed, so after `SICK_S` a sick node may be used.
        if len(served_stages) >= (self._fewer_stages or self._stages):
            for node in self._health.sick:
                self._avoided_until[node] = max(self._avoided_until.get(node, now), now + SICK_S)
        has_other_node = bool(self.room(now, seen.nodes).keys() - self._health.sick.keys())
        sizes = Counter(state.stage for state in staying)
        for state in staying:
            is_unfit = state.node in self._health.sick and state.name not in self._admitted
            # Spare a stage's only participant if no other node has room: it may still be able to load a checkpoint.
            is_needed = state.stage >= 0 and sizes[state.stage] == 1 and not has_other_node
            if is_unfit and not is_needed and state.phase != RunPhase.STARTING:
                self._going.add(state.name)
                yield Kill(state.name)

    def failed_on(self, now: float, node: str) -> None:
        """Avoid a node for a growing time, since it may be why a participant could not start or work there."""
        if self._avoided_until.get(node, -math.inf) <= now:  # several on one node fail together
            self._avoided_until[node] = now + min(MAX_BACKOFF_S, FIRST_BACKOFF_S * 2 ** min(self._failures[node], 16))
            self._failures[node] += 1
            self._health.start_failed(now)

    def handle(self, now: float, seen: Observation, starting: Mapping[Start, Sequence[str]]) -> Iterator[Action]:
        """Yield the participants to start or dismiss. `starting`: the starts under way, with their names."""
        accounted_for = self._going.union(*starting.values())
        staying = [state for state in seen.participants if state.name not in accounted_for]
        present = [state for state in staying if not is_absent(state)]
        workers = [state for state in present if not state.is_spare]
        wanted_workers = self._fewer_stages or self._workers
        wanted_spares = 0 if self._fewer_stages else self._spares
        spares = [state for state in present if state.is_spare]
        lacking_workers = wanted_workers - self._count_healthy(workers) - sum(start.workers for start in starting)
        lacking_spares = wanted_spares - self._count_healthy(spares) - sum(start.spares for start in starting)
        yield from self._dismiss_surplus(now, workers, wanted_workers)
        yield from self._dismiss_surplus(now, spares, wanted_spares)
        yield from self._dismiss_again(now, seen)

        self._started_at = {node: at for node, at in self._started_at.items() if now - at < SETTLE_S}
        self._started_at |= {start.node: now for start in starting}
        # Skip nodes whose free room may be overstated: a newcomer has not reserved its room yet, or a silent
        # participant may be restarting. Ray then frees its room, which it will need again.
        in_doubt = {state.node for state in staying if state.silent_s} | self._started_at.keys()
        room = {node: count for node, count in self.room(now, seen.nodes).items() if node not in in_doubt}
        load = Counter(state.node for state in staying)
        for_workers = _spread(lacking_workers, room, load)
        for_spares = _spread(lacking_spares, room, load)
        self.lacking = max(0, lacking_workers) + max(0, lacking_spares) - for_workers.total() - for_spares.total()
        # Successors ask for the stages of the workers that they replace.
        successor_stages = self._without_successor(workers, starting)
        if lacking_workers > len(successor_stages):  # a stage that has lost a replica comes first
            successor_stages = []
        for node in sorted(for_workers | for_spares):
            self._started_at[node] = now
            yield Start(node, for_workers[node], for_spares[node], tuple(successor_stages[: for_workers[node]]))
            del successor_stages[: for_workers[node]]

    def _count_healthy(self, participants: Sequence[ParticipantState]) -> int:
        return sum(state.node not in self._health.sick for state in participants)

    def _without_successor(self, workers: Sequence[ParticipantState], starting: Iterable[Start]) -> list[int]:
        """Return the stage of each worker on a sick node for which no newcomer is on its way."""
        stages = Counter(worker.stage for worker in workers if worker.node in self._health.sick and worker.stage >= 0)
        stages -= Counter(worker.stage for worker in workers if worker.name not in self._admitted)
        stages -= Counter(stage for start in starting for stage in start.stages)
        return sorted(stages.elements())

    def _dismiss_again(self, now: float, seen: Observation) -> Iterator[Action]:
        living = {state.name for state in seen.participants if not state.is_dead and state.phase != RunPhase.LEFT}
        self._dismissed_at = {name: at for name, at in self._dismissed_at.items() if name in living}
        for name, dismissed_at in self._dismissed_at.items():
            if now - dismissed_at >= DISMISS_AGAIN_S:
                self._dismissed_at[name] = now
                yield Dismiss(name)

    def _dismiss_surplus(self, now: float, participants: Sequence[ParticipantState], wanted: int) -> Iterator[Action]:
        """Dismiss one participant if there are more than `wanted`, and all are members that answer.

        That happens when a sick node's successor is ready, or a silent participant has returned after it was replaced.
        A participant on a sick node goes first, and otherwise the newest of the largest stage.
        """
        if len(participants) > wanted and all(state.is_member and not state.silent_s for state in participants):
            sizes = Counter(state.stage for state in participants)
            surplus = max(
                reversed(participants),
                key=lambda state: (state.node in self._health.sick, sizes[state.stage]),
            )
            self._going.add(surplus.name)
            self._dismissed_at[surplus.name] = now
            yield Dismiss(surplus.name)


def is_absent(participant: ParticipantState) -> bool:
    """Whether a participant is taken to be gone, although Ray may not have judged it yet."""
    patience_s = NODE_ABSENT_S if participant.is_node_silent else ABSENT_S
    return participant.is_dead or participant.is_node_off or participant.silent_s >= patience_s


def _spread(count: int, room: dict[str, int], load: Counter[str]) -> Counter[str]:
    """Place newcomers on the least loaded nodes. Return node -> their number, and update `room` and `load`."""
    chosen = Counter[str]()
    for _ in range(min(count, sum(room.values()))):
        node = min((node for node, left in room.items() if left), key=load.__getitem__)
        room[node] -= 1
        load[node] += 1
        chosen[node] += 1
    return chosen
