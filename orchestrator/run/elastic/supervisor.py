"""Keeps a run training while nodes come and go: observes the Ray cluster, and carries out what the policies decide.

Each `poll` builds an `Observation` of the nodes and the participants. `Growth` then decides where to start or dismiss
participants, `Recovery` when to remove voters or to restart, and `Layouts` when to change the number of stages.

A *launch* is one start of all participants, so each restart begins a new one. *Room* is the free CPUs and GPUs for a
participant. `Holds` reserves room that the run will need, and `Demand` asks Ray's autoscaler for more.

The driver and its monitor call the methods in this order:

    smaller_first_launch → launch → begin → poll, poll, ... → close → clear_head

After a RestartNeededError, it calls `launch_ended → wait_for_room`, and goes on with `launch`. A driver that has
attached to living participants starts at `begin`.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Sequence
from dataclasses import replace

import grpc
import ray

from actors.interface.errors import CannotStartError, DiedAtStartError, reason
from actors.interface.status import MeshStatus, RunPhase
from actors.interface.tracebacks import worker_raised
from actors.participant.ray_head_store import delete_decisions
from actors.participant.restart_ban import delete_bans
from actors.participant.storage.state_dir import owner_folder
from actors.run_events.base import RunEvent
from actors.run_events.driver import NewcomerFailed
from actors.run_events.nodes import RunningSmaller
from actors.run_events.run_end import RESTART
from actors.transport.security.identity import Owner, authority_id
from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.cluster.machines import Machine, NoRoomError, describe, machines, room_for
from orchestrator.run.cluster.memory_check import RecomputingNeededError, TooLittleMemoryError
from orchestrator.run.control.driver_note import DriverNote
from orchestrator.run.control.run_connection import RunConnection
from orchestrator.run.elastic.demand import Demand
from orchestrator.run.elastic.growth import Growth, is_absent
from orchestrator.run.elastic.holds import Holds, vacated
from orchestrator.run.elastic.layouts import Layouts
from orchestrator.run.elastic.newcomers import Newcomers
from orchestrator.run.elastic.node_memory import NodeMemory
from orchestrator.run.elastic.observation import (
    Action,
    Dismiss,
    Fail,
    Forget,
    Kill,
    NodeState,
    Observation,
    ParticipantState,
    RemoveVoters,
    Restart,
    Start,
    StopForRestart,
)
from orchestrator.run.elastic.probes import HeadProbe, RayletProbe
from orchestrator.run.elastic.recovery import Recovery
from orchestrator.run.elastic.resizing import setback
from orchestrator.run.elastic.restart import fitted, with_room_seen
from orchestrator.run.elastic.smaller_layouts import full_layout, why_stages_are_fixed
from orchestrator.run.ending.errors import (
    LaunchFailedError,
    RestartNeededError,
    RunFailedError,
    StoppedByCommandError,
    StopRequestedError,
)
from orchestrator.run.monitoring.monitor import PolledParticipant
from orchestrator.run.participants.launcher import LaunchedParticipant, end_participants, launch
from orchestrator.run.participants.report import ReportOpener
from orchestrator.run.participants.specs import participant_spec
from orchestrator.run.participants.voter_removal import send_removal
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.telemetry.telemetry import Telemetry

NODES_INTERVAL_S = 0.5
"""The time between two looks at Ray's nodes. A run that lacks room looks at every poll."""
SETTLING_INTERVAL_S = 0.1
"""The shorter interval while reserved room passes from ended participants to the driver, or on to new ones."""
RELEASE_S = 2.0
"""The time that Ray has to show room that was given back."""
ANSWERING_S = 2.0
"""A participant whose poll is unanswered for longer may be on a node that has died."""

# A silent node is reported to this many participants, until gossip would have given up on it by itself.
WITNESSES = 3
REPORTED_S = 15.0

SMALLER_S = 3.0
"""A lack of room is reported when it has lasted this long."""


def is_supervised(config: RunConfig, *, has_own_cluster: bool) -> bool:
    """Whether a run's driver replaces and adds participants.

    It does not in a run of several sites or an open run, whose members join by themselves, nor with scheduled `faults`
    or `churn`, which have to be the only changes. On a cluster that it has started, it does only if the run `grows`.
    """
    is_plain = config.site.starts_all and config.site.trains and not kind_of_run(config).admits_members
    can_change = not has_own_cluster or config.grows
    return is_plain and can_change and not (config.faults or config.churn)


class Supervisor:
    """Keeps a run at the size that it wants. The driver calls `launch` and `begin`, and its monitor calls `poll`.

    Args:
        config: of the run, with the resources of each shard.
        telemetry: is told what happens.
        started: the driver's participants. The supervisor appends newcomers, and removes those that are gone.
    """

    def __init__(self, config: RunConfig, telemetry: Telemetry, started: list[LaunchedParticipant]) -> None:
        layout = full_layout(config).layout
        self._telemetry = telemetry
        self._started = started
        self._stages = layout.stages
        self._needs = participant_spec(config, "", None, 0).needs
        self._growth = Growth(layout, config.train.num_microbatches)
        self._demand = Demand(self._needs)
        self._holds = Holds()
        self._memory = NodeMemory()
        self._layouts = Layouts(config, self._needs, self._memory, telemetry.report)
        self._remark = ""
        self._silent: set[str] = set()
        """The participants that did not answer at the last poll."""
        self._stopping_since: float | None = None
        self._launched: RunConfig | None = None
        """The config of this driver's newest launch, with what it had to change to fit the memory."""
        self._raylets = RayletProbe()
        self._machines: list[Machine] = []
        """The cluster's machines at the last look. The room that is held for the run counts as free."""
        self._head = HeadProbe()
        self._looked_at = 0.0
        self._lacking = (0, 0.0)
        """The number of participants without room, and since when it has had that value."""
        self._told_lacking = 0
        self._newcomers: Newcomers | None = None
        self._most_replicas = self._growth.replicas
        """The most replicas that a stage may have at the next restart."""
        self._run_id = config.run_id
        self._actor_ids: set[str] = set()
        """Ray's ids of all participants that were ever polled, for `clear_head`."""
        self._note = DriverNote(config.run_id)
        self._note.clear()  # of an earlier run with this id

    def launch(self, config: RunConfig, report: ReportOpener) -> Genesis | None:
        """Start the participants of `config`. Whatever keeps a restart from starting raises LaunchFailedError."""
        tell = self._telemetry.report
        self._release_holds()
        self._launched = config
        self._layouts.launching(time.monotonic(), config)
        self._update_remark()

        def show_phase(text: str) -> None:
            if not self._started:  # the wait for room is no cost of a launch
                self._layouts.launching(time.monotonic(), config)
            self.show_phase(text)

        try:
            return launch(
                config, report, show_phase, self._started, tell, is_supervised=True, avoid=self._growth.avoided
            )
        except RecomputingNeededError:
            raise  # the driver launches again
        except (ConfigError, CannotStartError, DiedAtStartError, ray.exceptions.RayError) as error:
            if not (config.checkpoint.is_restart or self._layouts.is_smaller):
                raise
            if isinstance(error, TooLittleMemoryError):
                self._layouts.give_up_untried()
            if isinstance(error, ray.exceptions.RayTaskError) and (traced := worker_raised("a participant", error)):
                tell(traced)
            raise LaunchFailedError(
                reason(error) if isinstance(error, ray.exceptions.RayError) else str(error)
            ) from None

    def _release_holds(self) -> None:
        """Give the room to the launch, which spreads its participants over what Ray shows as free."""
        places = room_for(self._usable(self._machines), self._needs)
        self._holds.release()
        deadline = time.monotonic() + RELEASE_S
        while places and room_for(self._usable(machines()), self._needs) < places and time.monotonic() < deadline:
            time.sleep(SETTLING_INTERVAL_S)
        self._machines = []

    def begin(self, config: RunConfig, report: ReportOpener, *, has_attached: bool) -> None:
        """Begin to supervise a launch. Call it once its participants are in the driver's list."""
        self._config = config
        self._note.set_waiting("")
        self._newcomers = Newcomers(self._launched or config, report, self._started)
        self._recovery = Recovery(self._started[0].spec, has_attached=has_attached)
        self._growth.launched(config.layout.stages)
        self._update_remark()
        self._looked_at = 0.0
        self._status: MeshStatus | None = None
        if has_attached:  # an actor that has not answered counts as dead, so make sure that it is
            known = {participant.spec.name for participant in self._started}
            for name, actor in RunConnection(config.run_id, "", "").actors().items():
                if name not in known:
                    ray.kill(actor, no_restart=True)

    def poll(self, polled: Sequence[PolledParticipant], status: MeshStatus | None) -> bool:
        """Act on the newest answers, and on a status if one has just come. Return whether the run is to be restarted.

        Raises RestartNeededError once that is safe, and RunFailedError.
        """
        assert self._newcomers is not None
        now = time.monotonic()
        self._actor_ids.update(participant.launched.actor._actor_id.hex() for participant in polled)
        if not self._looked_at and any(
            participant.answer is None and participant.phase != "lost" for participant in polled
        ):
            return False  # after attaching, nothing is known of them yet
        is_new_look = self._growth.lacking > 0 or now - self._looked_at >= NODES_INTERVAL_S
        if is_new_look:
            self._take_machines(self._head.machines(may_be_old=bool(self._looked_at)))
            self._looked_at = now
        self._status = status or self._status
        events = [event for participant in polled for event in participant.events]
        seen = Observation(self._nodes(), self._states(polled, now), status, events)
        self._report_silent_nodes(seen, polled)
        for event, node in self._newcomers.news():
            self._telemetry.report(event)
            if isinstance(event, NewcomerFailed):
                self._growth.failed_on(now, node)
        # Handle losses and the layout first: either may begin a restart, and then no newcomer is started.
        for action in [*self._growth.note(now, seen), *self._recovery.handle(now, seen)]:
            self._carry_out(action, polled)
        self._review_layout(now, seen)
        if self._recovery.may_grow and not self._recovery.why_restarting:
            for action in self._growth.handle(now, seen, self._newcomers.under_way):
                self._carry_out(action, polled)
            self._demand.set(self._lacking_room(seen), seen.nodes)
            self._tell_of_room(now)
        if is_new_look:
            self._hold_idle_nodes(seen)
        if self._recovery.why_restarting:
            self._stopping_since = self._stopping_since or now
        return bool(self._recovery.why_restarting)

    def _take_machines(self, cluster: Sequence[Machine]) -> None:
        self._holds.refresh({machine.node_id for machine in self._usable(cluster)})
        self._machines = self._holds.available(cluster)

    def _usable(self, cluster: Sequence[Machine]) -> list[Machine]:
        avoided = self._growth.avoided
        return [machine for machine in cluster if machine.node_id not in avoided and not machine.is_draining]

    def _vacated(self, seen: Observation) -> list[Machine]:
        """Return the usable machines with the room that a new launch would have."""
        present = {state.name for state in seen.participants if not is_absent(state)}
        by_node = {machine.node_id: machine for machine in self._usable(self._machines)}
        for spec in [participant.spec for participant in self._started]:
            if spec.name in present and spec.node in by_node:
                by_node[spec.node] = vacated(by_node[spec.node], spec.needs)
        return list(by_node.values())

    def _review_layout(self, now: float, seen: Observation) -> None:
        """Stop the run if it should go on in fewer stages, or in more."""
        assert self._newcomers is not None
        layouts = self._layouts
        layouts.note_step(now, self._telemetry.newest)
        self._silent = {state.name for state in seen.participants if state.is_dead or state.silent_s > ANSWERING_S}
        members = {state.name for state in seen.participants if state.is_member}
        self._memory.note([launched for launched in self._started if launched.spec.name in members], seen.nodes)
        if self._recovery.why_restarting or self._newcomers.under_way:
            return
        nodes = self._vacated(seen)
        layouts.note_room(now, nodes)
        status = seen.status
        if status is None:
            return
        if self._recovery.lost_stages:
            if why := layouts.why_shrink(now, nodes, setback(status, self._config.checkpoint.first_commit)):
                self._recovery.restart(now, why, save=False)
        elif layouts.is_smaller and status.phase == RunPhase.TRAINING:
            # Without an answer from each stage, the last checkpoint might not be completed.
            can_save = all(state.name not in self._silent or state.is_dead for state in seen.participants)
            if can_save and (why := layouts.why_grow(now, nodes, status, self._growth.replicas)):
                self._recovery.restart(now, why, save=True)
        self._update_remark()

    def _update_remark(self) -> None:
        if self._layouts.remark != self._remark:
            self._remark = self._layouts.remark
            self._note.set_layout(self._remark)

    def _lacking_room(self, seen: Observation) -> int:
        """Return the participants to ask the autoscaler for. A run in fewer stages asks for its whole layout."""
        if not self._layouts.is_smaller:
            return self._growth.lacking
        return max(self._growth.lacking, self._growth.wanted - room_for(self._vacated(seen), self._needs))

    def _hold_idle_nodes(self, seen: Observation) -> None:
        """Keep the nodes that the run will need, but has no use for yet."""
        assert self._newcomers is not None
        living = [state for state in seen.participants if not state.is_dead and state.node in seen.nodes]
        busy = {state.node for state in living} | {start.node for start in self._newcomers.under_way}
        present = sum(not is_absent(state) for state in living)
        idle = [machine for machine in self._usable(self._machines) if machine.node_id not in busy]
        self._holds.fill(idle, self._needs, self._growth.wanted - present)

    def _nodes(self) -> dict[str, NodeState]:
        return {node.node_id: NodeState(_name(node), node.room_for(self._needs)) for node in self._machines}

    def _states(self, polled: Sequence[PolledParticipant], now: float) -> list[ParticipantState]:
        """Return the state of each participant. For a silent one, probe Ray's process on its node (the raylet)."""
        states = [_state(participant, now) for participant in polled]
        raylets = {machine.node_id: machine.raylet for machine in self._machines}
        missed = {state.node: raylets[state.node] for state in states if state.silent_s and state.node in raylets}
        errors = self._raylets.errors(missed)
        return [
            replace(
                state,
                is_node_off=state.silent_s > 0 and errors.get(state.node) == grpc.StatusCode.UNAVAILABLE,
                is_node_silent=state.silent_s > 0 and errors.get(state.node) == grpc.StatusCode.DEADLINE_EXCEEDED,
            )
            for state in states
        ]

    def _report_silent_nodes(self, seen: Observation, polled: Sequence[PolledParticipant]) -> None:
        """Tell a few participants who is on a silent node. Each checks for itself, and gossip spreads the verdict."""
        missed = [participant for participant in seen.participants if 0 < participant.silent_s < REPORTED_S]
        if names := [
            participant.name
            for participant in missed
            if participant.is_node_off or participant.is_node_silent or participant.node not in seen.nodes
        ]:
            for witness in [participant for participant in polled if participant.is_answering][:WITNESSES]:
                witness.launched.actor.nodes_silent.remote(names)

    def _tell_of_room(self, now: float) -> None:
        """Report the number of participants without room, once it has stayed the same for `SMALLER_S`."""
        lacking = self._growth.lacking
        if lacking != self._lacking[0]:
            self._lacking = (lacking, now)
        elif lacking != self._told_lacking and now - self._lacking[1] >= SMALLER_S:
            self._told_lacking = lacking
            if lacking:
                self._telemetry.report(RunningSmaller(lacking, self._growth.wanted, str(self._needs)))

    def _carry_out(self, action: Action, polled: Sequence[PolledParticipant]) -> None:
        assert self._newcomers is not None
        by_name = {participant.launched.spec.name: participant.launched for participant in polled}
        answering = [
            participant.launched
            for participant in polled
            if participant.is_answering and participant.phase in ("training", "paused")
        ]
        match action:
            case RunEvent():
                self._telemetry.report(action)
            case Start(node):
                # A name must be new to the mesh, and an earlier driver may have given out the same ones.
                in_mesh = self._status.participants if self._status else ()
                taken = {*by_name, *(member.name for member in in_mesh)}
                self._holds.release(node)
                guides = {
                    participant.launched: participant.answer.stage
                    for participant in polled
                    if participant.answer and participant.launched in answering
                }
                self._newcomers.start(action, self._nodes()[node].name, taken, guides)
            case Dismiss(name):
                by_name[name].actor.leave.remote("another participant has taken its place")
            case Kill(name):
                by_name[name].kill()
            case Forget(name):
                self._started.remove(by_name[name])
                threading.Thread(target=end_participants, args=([by_name[name]],), daemon=True).start()
            case RemoveVoters(view, voters):
                run_id = self._config.run_id
                send_removal(
                    Owner.load(owner_folder(run_id)), run_id, view, voters, [launched.actor for launched in answering]
                )
            case StopForRestart(names, save):
                self._newcomers.close()
                for name in names:
                    by_name[name].actor.stop.remote(RESTART, save=save)
            case Restart(why, is_error):
                # An error before a smaller layout's first step is blamed on that layout, not on the training.
                is_of_layout = is_error and self._layouts.give_up_untried()
                raise RestartNeededError(why, is_error=is_error and not is_of_layout)
            case Fail(why):
                if not self._layouts.give_up_untried():  # the memory of larger stages is only an estimate
                    raise RunFailedError(why)
                self._recovery.restart(time.monotonic(), why, save=False)

    def launch_ended(self, config: RunConfig, *, has_begun: bool) -> None:
        """Prepare for a restart, and hold the room of the participants that are about to end.

        If the launch has failed to begin, the next one gets half the replicas; with only one left, it gets other nodes.
        """
        if self._newcomers is not None:
            self._newcomers.close()
        self._note.set_waiting("starting again")
        self._most_replicas = self._growth.replicas if has_begun else max(1, config.layout.replicas // 2)
        if not has_begun and config.layout.replicas == 1:
            for node in {participant.spec.node for participant in self._started}:
                self._growth.failed_on(time.monotonic(), node)
        # Ray grants these as soon as the participants have ended, so neither the autoscaler nor a job gets their room.
        for spec in [participant.spec for participant in self._started]:
            if spec.name not in self._silent and spec.node not in self._growth.avoided:
                self._holds.add(spec.node, spec.needs)

    def smaller_first_launch(self, config: RunConfig) -> RunConfig | None:
        """Return the config with fewer stages for a cluster that stays too small; None to launch as the user has asked.

        Only a run that grows or resumes begins so. For any other, a lack of room is more likely a mistake in its
        settings. Raises StopRequestedError and NoRoomError.
        """
        may_be_short = config.grows or config.checkpoint.resumed is not None
        if not may_be_short or self._stages == 1 or why_stages_are_fixed(config):
            return None
        if room_for(self._usable(machines()), self._needs) >= self._stages:
            return None
        self._most_replicas = 1
        start = self.wait_for_room(config, timeout_s=config.ray.placement_timeout_s)
        return start if start.checkpoint.full_layout else None

    def wait_for_room(self, config: RunConfig, timeout_s: float = math.inf) -> RunConfig:
        """Return the config with the stages and replicas that fit. Raises StopRequestedError and NoRoomError.

        It waits until each stage can have a replica, or until fewer stages are the better choice. Meanwhile the run's
        state is safe, and it keeps the nodes that it has.
        """
        began = time.monotonic()
        if self._stopping_since is not None:
            self._layouts.rule.stopped(began - self._stopping_since)
            self._stopping_since = None
        full = self._layouts.full(config)
        while True:
            self._take_machines(machines())
            if not self._holds.is_settled:
                time.sleep(SETTLING_INTERVAL_S)
                continue
            now = time.monotonic()
            nodes = self._nodes()
            self._growth.room(now, nodes)  # ends the back-offs that are over
            usable = self._usable(self._machines)
            places = self._layouts.note_room(now, usable)
            self._memory.note([], nodes)
            if (start := fitted(full, usable, self._most_replicas, self._growth.replicas)) is not None:
                self._demand.clear()
                return start
            self._demand.set(max(1, self._growth.wanted - places), nodes)
            if (start := self._layouts.smaller_launch(now, usable, full)) is not None:
                return with_room_seen(start)
            self._holds.fill(usable, self._needs, self._growth.wanted)
            self._update_remark()
            lack = (
                f"for {max(1, self._stages - places)} of {self._stages} participants, one for each stage. "
                f"Each needs {self._needs} on one machine. Free: {describe(self._machines)}"
            )
            if now - began > timeout_s:
                raise NoRoomError(f"After {timeout_s:g} s, the Ray cluster still has no room {lack}.")
            self.show_phase(f"waiting for room {lack}")
            time.sleep(NODES_INTERVAL_S)

    def show_phase(self, text: str) -> None:
        """Say what the driver does while no participant can, also to `tessera status`. Raises StopRequestedError."""
        self._telemetry.phase(text)
        self._note.set_waiting(text)
        self.check_not_stopped()

    def check_not_stopped(self) -> None:
        """Raise StopRequestedError if a command or a callback has stopped the run."""
        if self._note.is_stop_requested():
            raise StoppedByCommandError
        if self._telemetry.stop_requested:
            raise StopRequestedError

    def close(self) -> None:
        """Start no further participant, and ask for no further node."""
        if self._newcomers is not None:
            self._newcomers.close()
        with contextlib.suppress(ray.exceptions.RayError):
            self._demand.clear()
            self._holds.release()
            self._note.clear()

    def clear_head(self) -> None:
        """Delete what the participants have stored at Ray's head.

        Call it only once the run has ended, and all in the driver's list have confirmed their end and are killed.
        Earlier participants have left that list only after their leases had run out.
        """
        with contextlib.suppress(ray.exceptions.RayError, OSError):
            delete_bans(self._actor_ids)
            delete_decisions(self._run_id, authority_id((owner_folder(self._run_id) / "ca.pem").read_bytes()))


def _name(machine: Machine) -> str:
    """Return a node's name with the start of its id, as the dashboard shows it. Several nodes may share a host."""
    return f"{machine.node_id[:6]} ({machine.name})"


def _state(polled: PolledParticipant, now: float) -> ParticipantState:
    spec = polled.launched.spec
    answer = polled.answer
    return ParticipantState(
        spec.name,
        spec.node,
        phase="starting" if answer is None else answer.phase,
        stage=spec.stage.index if answer is None or answer.stage < 0 else answer.stage,
        is_member=answer is not None and answer.is_member,
        view=-1 if answer is None else answer.view,
        is_spare=spec.spare,
        silent_s=0.0 if polled.owes_since is None else now - polled.owes_since,
        is_dead=polled.is_dead,
        notice_s=polled.notice_s,
        end_reason=polled.end_reason,
        is_at_fault=answer is not None and answer.is_at_fault,
    )
