"""Does for a command what `orchestrator/run/driver.py` does, without Ray and without a report."""

from __future__ import annotations

from dataclasses import replace

from actors.interface.spec import ParticipantSpec
from actors.interface.status import RunPhase
from actors.limits.allowance import LEAVE
from actors.run_events.run_end import RunHandedOver
from checkpoint.format.names import CheckpointId
from orchestrator.artifacts.seals.sealed_run import announce
from orchestrator.club.trustees.answering import member_trustee
from orchestrator.config.run_config import RunConfig
from orchestrator.run.checkpoints.old_snapshots import delete_snapshots
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_claim import claimed_store
from orchestrator.run.ending.errors import TerminatedError
from orchestrator.run.participants.site_shares import held_before
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.testing.home import Condition, Home
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.tickets.site_tickets import site_genesis, site_specs
from orchestrator.trustees.members import member_key
from orchestrator.trustees.owner_hooks import owner_key
from tests.worlds.life.machine_world import MachineWorld
from tests.worlds.life.program import Program

POLL_S = 1.0
LEAVE_S = 90.0
"""A participant that has not left after this time is killed."""
ENDS = {
    RunPhase.FINISHED: "finished",
    RunPhase.FAILED: "failed",
    RunPhase.STOPPED: "stopped",
    RunPhase.LEFT: "stopped",
}


class SimulatedRun:
    """One run on the machine of the program that makes it. It implements `Run`."""

    def __init__(self, world: MachineWorld) -> None:
        self._world = world
        self._program = Program.current()
        self._machine = world.current
        self.steps = 0
        self._is_stopped = False
        self._end = RunEnded("")

    def stop(self) -> None:
        """Let this machine's participant go away."""
        self._is_stopped = True

    def until_ended(self, config: RunConfig) -> RunEnded:
        """Return how the run has ended here. Raises ValueError, OSError."""
        config = resolve_checkpoint(resolve_config(config))
        site = config.site
        key = owner_key(config.checkpoint) if site.manages else member_key(site.names[0])
        with claimed_store(config, self._say), member_trustee(config, key, self._say):
            homes = [self._world.launch(self._machine, spec, tuple(site.contacts)) for spec in self._announced(config)]
            try:
                outcome = self._wait(homes)
            finally:
                self._world.end_participant(homes[0])
        if outcome == "finished":
            delete_snapshots(home.spec for home in homes)
        self._say(f"its run has {outcome}")
        return replace(self._end, outcome=outcome, failure="" if self.steps else self._end.failure)

    def _say(self, text: str) -> None:
        self._world.tell(self._machine, text)

    @staticmethod
    def _announced(config: RunConfig) -> list[ParticipantSpec]:
        specs = site_specs(config)
        announce(config, site_genesis(config))
        return [replace(spec, held_before=held_before(config)) for spec in specs]

    def _wait(self, homes: list[Home]) -> str:
        is_interrupted = False
        is_terminated = False
        leaves_until = None
        while not (outcome := self._outcome_of_all(homes)):
            try:
                self._program.sleep(POLL_S)
            except KeyboardInterrupt as signal:
                is_interrupted = True
                is_terminated |= isinstance(signal, TerminatedError)
            self._work_in_background()
            is_asked = is_interrupted or self._is_stopped or (homes[0].folder.parent / LEAVE).exists()
            for home in homes if is_asked and leaves_until is None else ():
                if (runtime := home.runtime) is not None:
                    leaves_until = self._world.now + LEAVE_S
                    home.inside(runtime.interrupt if is_terminated else runtime.leave, "its command was ended")
            if leaves_until is not None and self._world.now > leaves_until:
                outcome = "stopped"
                break
        self._end = replace(self._end, is_interrupted=is_interrupted)
        return outcome

    def _work_in_background(self) -> None:
        for work in list(self._program.background):
            try:
                work()
            except (OSError, ValueError) as error:  # the commands' threads log it, and look again
                self._say(f"{type(error).__name__} in the background: {error}")

    def _outcome_of_all(self, homes: list[Home]) -> str:
        outcomes = [self._outcome(home) for home in homes]
        if "failed" in outcomes:
            return "failed"
        return outcomes[0] if all(outcomes) else ""

    def _outcome(self, home: Home) -> str:
        runtime = home.runtime
        if runtime is None:
            return "stopped" if home.gone or home.condition is Condition.MACHINE_CRASHED else ""
        self.steps = len(runtime.log.records)
        if runtime.log.damaged_checkpoint is not None:
            self._end = replace(self._end, damaged=CheckpointId(*runtime.log.damaged_checkpoint).folder)
        outcome = ENDS.get(runtime.phase(), "")
        if outcome and any(event.name == RunHandedOver.__name__ for _, event in runtime.log.events):
            self._end = replace(self._end, is_handed_over=True)
        if outcome == "failed":
            self._machine.refusal = runtime.failure
            self._end = replace(self._end, failure=runtime.failure)
        return outcome
