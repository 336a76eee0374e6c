"""Performs a config's scheduled joins and leaves in a simulated world (`world.py`).

`WorldMonitor` calls `perform_due` as virtual time passes. On Ray, `ScheduledChurn` does the same.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.run_events.base import RunEvent
from actors.run_events.driver import NewcomerStarted, ParticipantKilled
from orchestrator.config.run_config import RunConfig
from orchestrator.config.scenarios.churn import SPARE, ChurnAction, ChurnEvent
from orchestrator.run.participants.names import participant_names
from orchestrator.run.participants.specs import churn_schedule, participant_spec
from orchestrator.testing.links import connect
from orchestrator.testing.world import VirtualWorld


class WorldChurn:
    """Performs the churn schedule of a config.

    Args:
        world: has the run's founders.
        config: the run's config.
        report: called with each event for the user.
    """

    def __init__(self, world: VirtualWorld, config: RunConfig, report: Callable[[RunEvent], None]) -> None:
        self._world = world
        self._config = config
        self._report = report
        self._homes = {home.name: home for home in world.homes.values()}
        """The homes by their names in the schedule, where joiners are newcomer-1, newcomer-2 and so on."""
        self._newcomers = 0
        self._training_since: float | None = None
        self.waiting = churn_schedule(config)
        """The changes that have not happened."""
        self.calm_at = 0.0
        """When the last change has happened, or is due if it is set for a second."""

    def perform_due(self, step: int) -> None:
        """Perform what is due in the step under way, or at this time. Seconds count from the end of step 0."""
        now = self._world.now
        if step <= 0:
            return
        if self._training_since is None:
            self._training_since = now
            self.calm_at = now + max((event.second or 0.0 for event in self.waiting), default=0.0)
        for event in list(self.waiting):
            is_due = now - self._training_since >= (event.second or 0.0) and step >= (event.step or 0)
            if is_due and self._perform(event):
                self.waiting.remove(event)
                self.calm_at = max(self.calm_at, now)

    def _perform(self, event: ChurnEvent) -> bool:
        """Carry out one join, removal or leave. Return False, for a later retry, if its participant is not there."""
        if event.action is ChurnAction.JOIN:
            self._join(spare=event.participant == SPARE)
            return True
        home = self._homes.get(event.participant)
        if home is None or home.gone:
            return False
        if event.action is ChurnAction.REMOVE:
            stage = (home.runtime or home).spec.stage.index
            self._report(ParticipantKilled(home.name, stage))
            self._world.crash(home)
            home.gone = True
            return True
        if not home.up or home.runtime is None:
            return False
        home.inside(home.runtime.leave, "asked by the churn schedule")
        return True

    def _join(self, *, spare: bool) -> None:
        config = self._config
        self._newcomers += 1
        name = participant_names(config.run_id, config.layout.founders + self._newcomers)[-1]
        spec = replace(participant_spec(config, name, None, self._newcomers), spare=spare)
        self._homes[f"newcomer-{self._newcomers}"] = self._world.admit(spec)
        connect(self._world)
        self._report(NewcomerStarted(name))
