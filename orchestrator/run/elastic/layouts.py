"""Chooses the number of stages of each launch (one start of all participants), and tells the user why.

If the cluster has too few nodes for the user's *full* layout, the run can restart in a *smaller* one with fewer stages,
and return when nodes come back. `Supervisor` asks `why_shrink` and `why_grow` as it polls, and `smaller_launch` while
it waits for room. `smaller_layouts.py` finds the layouts that fit, and `Resizing` decides when a change pays off.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace

from actors.interface.shard_needs import ShardNeeds, counted
from actors.interface.spec import stage_bytes
from actors.interface.status import MeshStatus
from actors.run_events.base import RunEvent
from actors.run_events.nodes import FewerStages, StagesKept, StagesRestored
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.config.run_config import RunConfig
from orchestrator.run.cluster.machines import Machine, room_for
from orchestrator.run.elastic.node_memory import NodeMemory
from orchestrator.run.elastic.resizing import Resizing, Setback, Size
from orchestrator.run.elastic.smaller_layouts import (
    fastest_smaller,
    full_layout,
    speed,
    why_stages_are_fixed,
    with_stages,
)
from sharding.plan.partition import partition

# The estimate of a launch that this driver has not measured.
LAUNCH_S = 30.0
LOAD_BYTES_PER_S = 200e6

RECENT_STEPS = 20
TELL_AFTER_S = 3.0
"""The reason for which a run cannot use fewer stages is told once it has lacked room for this long."""


class Layouts:
    """Tracks the layout and the step times of a run through all its launches.

    Every argument `nodes` lists the machines that may get participants, as they would be without the run's own.

    Args:
        config: of the driver's first launch, or of the living participants to which it has attached.
        needs: of one participant.
        memory: of the nodes.
        report: takes what the user should know.
    """

    def __init__(
        self, config: RunConfig, needs: ShardNeeds, memory: NodeMemory, report: Callable[[RunEvent], None]
    ) -> None:
        self._full = full_layout(config)
        self._needs = needs
        self._memory = memory
        self._report = report
        layout = self._full.layout
        stages = partition(config.model, layout.stages, layout.layers_per_stage)
        largest = max(stage_bytes(config.model, stage) for stage in stages)
        self.rule = Resizing(layout.stages, LAUNCH_S + largest / LOAD_BYTES_PER_S)
        """Decides when to change the layout. `rule.size` is the layout of the newest launch."""
        self.rule.size = self._size_of(config)
        self._fewest_stages = 1
        """Layouts with fewer stages have failed, although they seemed to fit."""
        self._found: tuple[object, Size | str] = (None, "")
        """A cache: the inputs of the last call of `fastest_smaller`, and its result."""
        self._obstacle = ""
        """Why the run cannot use fewer stages, as last told to the user; empty unless the run waits for room."""
        self._step_times = deque[float](maxlen=RECENT_STEPS)
        self._newest: CommitRecord | None = None

    @property
    def is_smaller(self) -> bool:
        """Whether the newest launch has fewer stages than the user's layout."""
        return self.rule.size.stages < self._full.layout.stages

    @property
    def remark(self) -> str:
        """What `tessera status` says of the layout; empty while there is nothing to say."""
        if self._obstacle:
            return StagesKept(self._obstacle).sentence
        if self.is_smaller:
            return FewerStages(self.rule.size.stages, self._full.layout.stages).sentence
        return ""

    def full(self, config: RunConfig) -> RunConfig:
        """Return the config of a launch with the user's layout."""
        return replace(full_layout(config), layout=self._full.layout)

    def _size_of(self, config: RunConfig) -> Size:
        layout = config.layout
        if config.checkpoint.full_layout:
            return Size(layout.stages, speed(self._full, layout.stages))
        return Size(layout.stages, layout.replicas)

    def launching(self, now: float, config: RunConfig) -> None:
        """Record that participants are about to start with `config`, and report a changed number of stages."""
        before = self.rule.size.stages
        self.rule.launched(now, self._size_of(config))
        self._obstacle = ""
        self._newest = None
        stages = config.layout.stages
        if stages != before:
            self._report(FewerStages(stages, self._full.layout.stages) if self.is_smaller else StagesRestored(stages))

    def note_step(self, now: float, newest: CommitRecord | None) -> None:
        """Record the duration of the present launch's newest step, unless it was recorded before."""
        if newest is None or (self._newest is not None and newest.step == self._newest.step):
            return
        if self._newest is None:  # its time includes the start
            self.rule.trained(now, self._step_s)
            self._step_times.clear()
        else:
            self._step_times.append(newest.seconds)
        self._newest = newest

    @property
    def _step_s(self) -> float:
        if self._step_times:
            return statistics.median_low(self._step_times)
        return 0.0 if self._newest is None else self._newest.seconds

    def give_up_untried(self) -> bool:
        """Rule out a smaller layout whose launch has failed before its first step. Return False for any other."""
        if not self.is_smaller or self.rule.has_trained:
            return False
        self._fewest_stages = self.rule.size.stages + 1
        return True

    def note_room(self, now: float, nodes: Sequence[Machine]) -> int:
        """Return the number of participants that the cluster has room for, and pass it on to `Resizing`."""
        room = room_for(nodes, self._needs)
        self.rule.note_room(now, room)
        if room >= self._full.layout.stages:
            self._obstacle = ""
        return room

    def why_shrink(self, now: float, nodes: Sequence[Machine], setback: Setback) -> str:
        """Return why participants that wait for a lost stage should stop; empty if they should wait on."""
        if room_for(nodes, self._needs) >= self.rule.size.stages:
            self._obstacle = ""
            return ""
        if setback.obstacle:
            self._note_obstacle(now, setback.obstacle)
            return ""
        smaller = self._smaller(now, nodes)
        if smaller is None or not self.rule.should_shrink(now, smaller, setback.steps * self._step_s):
            return ""
        return f"A stage is lost, and no node has come for it in {self.rule.waited_s(now):.0f} s"

    def why_grow(self, now: float, nodes: Sequence[Machine], status: MeshStatus, most_replicas: int) -> str:
        """Return why a run that trains in fewer stages should save and stop; empty if it should go on."""
        stages = self._full.layout.stages
        room = room_for(nodes, self._needs)
        best = None
        if room >= stages:
            best = Size(stages, min(room // stages, most_replicas))
        elif room > self.rule.size.stages:
            best = self._smaller(now, nodes)
        remaining_s = (status.total_steps - status.commit) * self._step_s
        if not self.rule.should_grow(now, best, remaining_s) or best is None:
            return ""
        return f"The cluster has room for {counted(best.stages, 'stage')} again"

    def smaller_launch(self, now: float, nodes: Sequence[Machine], config: RunConfig) -> RunConfig | None:
        """Return the config with fewer stages, if a run without participants should no longer wait for more room."""
        smaller = self._smaller(now, nodes)
        if smaller is None or not self.rule.should_launch(now, smaller):
            return None
        return with_stages(self.full(config), smaller.stages)

    def _smaller(self, now: float, nodes: Sequence[Machine]) -> Size | None:
        """Return the fastest smaller layout that fits. If there is none, note the reason and return None."""
        size_or_obstacle = self._search(now, [node for node in nodes if node.room_for(self._needs)])
        if isinstance(size_or_obstacle, Size):
            self._obstacle = ""
            return size_or_obstacle
        self._note_obstacle(now, size_or_obstacle)
        return None

    def _note_obstacle(self, now: float, why: str) -> None:
        """Report a new reason against fewer stages, after `TELL_AFTER_S` or at once if a smaller launch has failed."""
        has_just_failed = self.rule.size.stages < self._fewest_stages
        if why and why != self._obstacle and (has_just_failed or self.rule.waited_s(now) >= TELL_AFTER_S):
            self._obstacle = why
            self._report(StagesKept(why))

    def _search(self, now: float, nodes: Sequence[Machine]) -> Size | str:
        """Return the fastest smaller layout, or else the reason why there is none; empty while that is unknown."""
        if not nodes or self._full.layout.stages == 1:
            return ""
        if why := why_stages_are_fixed(self._full):
            return why
        memory = self._memory.of(now, [node.node_id for node in nodes])
        if memory is None:
            return ""
        nodes = [node for node in nodes if node.node_id in memory]
        most = min(room_for(nodes, self._needs), self._full.layout.stages - 1)
        if 0 < most < self._fewest_stages:
            return f"a launch with {counted(self._fewest_stages - 1, 'stage')} has failed"
        inputs = (self._fewest_stages, {node.node_id: node.room_for(self._needs) for node in nodes}, memory)
        if inputs != self._found[0]:
            self._found = (inputs, fastest_smaller(self._full, range(self._fewest_stages, most + 1), nodes, memory))
        return self._found[1]
