"""What version 0.6.0 has used to simulate a club, before its commands were handed a `CommandSystem`."""

from __future__ import annotations

from dataclasses import dataclass

from orchestrator.config.run_config import RunConfig
from orchestrator.run.driver import EXIT_CODES
from tests.worlds.life.driver import SimulatedRun
from tests.worlds.life.machine_world import MachineWorld

HOST = "orchestrator.cli.joining.host"
GUEST = "orchestrator.cli.joining.hosted_join"
HOSTING = "orchestrator.club"


@dataclass
class Watcher:
    """What a command learns of its run."""

    steps: int = 0
    damaged: str = ""
    failure: str = ""
    telemetry: None = None
    is_stopped: bool = False

    @property
    def trains(self) -> bool:
        """Whether a step was committed."""
        return self.steps > 0

    def stop(self) -> None:
        """Let this machine's participant go away."""
        self.is_stopped = True


class SimulatedDriver(SimulatedRun):
    """A `SimulatedRun` that reports to a `Watcher`."""

    def __init__(self, world: MachineWorld, watcher: Watcher) -> None:
        super().__init__(world)
        self._watcher = watcher

    def run(self, config: RunConfig) -> int:
        """Return the exit code when the run has ended here. Raises ValueError, OSError."""
        end = self.until_ended(config)
        self._watcher.steps = self.steps
        self._watcher.damaged = end.damaged
        self._watcher.failure = end.failure
        return EXIT_CODES[end.outcome]

    def _work_in_background(self) -> None:
        self._watcher.steps = self.steps
        super()._work_in_background()
        if self._watcher.is_stopped:
            self.stop()
