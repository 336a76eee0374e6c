"""The configs with which a driver starts its run again, when the participants cannot go on."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace

from actors.run_events.base import RunEvent
from actors.run_events.driver import CheckpointSkipped
from actors.run_events.nodes import RunRestarted
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.config.run_config import RunConfig
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_claim import claimed_again
from orchestrator.run.ending.errors import RunFailedError
from orchestrator.telemetry.telemetry import Telemetry

PLACEMENT_TIMEOUT_S = 20.0
"""The room for a restart was just seen. If it is gone after all, the driver looks again."""
MAX_FRUITLESS = 10
"""After this many restarts in a row without a new step, the run itself is taken to be what ends its nodes."""


class Restarts:
    """Chooses the checkpoint of each restart, and tells the user what it costs.

    Args:
        first: the config of the driver's first launch.
        asked: the settings from which its checkpoint was chosen.
        telemetry: of the run.
        claims: keeps the store claimed until the run ends.
    """

    def __init__(
        self, first: RunConfig, asked: CheckpointConfig, telemetry: Telemetry, claims: contextlib.ExitStack
    ) -> None:
        self.asked = asked
        """The settings from which the checkpoint of the newest launch was chosen."""
        self._first_timeline = first.checkpoint.first_timeline
        self._telemetry = telemetry
        self._claim = claims.enter_context(contextlib.ExitStack())
        self._furthest = first.checkpoint.first_commit
        self._fruitless = 0

    def next(self, ended: RunConfig, why: str) -> RunConfig:
        """Return the config that follows a launch whose participants have ended.

        Raises RunFailedError, ConfigError, and AlreadyFinishedError if no step is left.
        """
        telemetry = self._telemetry
        newest = telemetry.newest
        reached = ended.checkpoint.first_commit if newest is None else newest.commit
        self._fruitless = 0 if reached > self._furthest else self._fruitless + 1
        self._furthest = max(self._furthest, reached)
        if self._fruitless > MAX_FRUITLESS:
            raise RunFailedError(
                f"{why}, and {MAX_FRUITLESS} restarts have not got beyond step {self._furthest}. Check that the nodes "
                "have enough memory, or lower checkpoint.interval."
            )

        def report_skipped(event: RunEvent) -> None:
            if isinstance(event, CheckpointSkipped):
                telemetry.report(event)

        self.asked = continuing(self.asked, self._first_timeline)
        # Each rollback has begun a timeline, perhaps without leaving a checkpoint.
        unused = ended.checkpoint.first_timeline + (0 if newest is None else newest.era) + 1
        following = replace(ended, checkpoint=replace(ended.checkpoint, first_timeline=unused, is_restart=True))
        start = resolved_again(following, self.asked, report_skipped)
        self._claim.close()
        self._claim.enter_context(claimed_again(start))
        commit = start.checkpoint.first_commit
        status = telemetry.newest_status
        ended_names = () if status is None else tuple(one.name for one in status.participants)
        telemetry.report(RunRestarted(why, commit, max(0, reached - commit), ended_names))
        return start


def continuing(asked: CheckpointConfig, first_timeline: int) -> CheckpointConfig:
    """Return the settings that take a run's newest checkpoint. If it has written none, it begins as it first did."""
    saved = catalog(Store.open(asked.url)) if asked.url else ()
    if not any(one.state is CheckpointState.GOOD and one.id.timeline >= first_timeline for one in saved):
        return asked
    return replace(asked, resume=asked.url, resume_commit=None, resume_timeline=None, skip_steps=0)


def resolved_again(
    config: RunConfig,
    asked: CheckpointConfig,
    report: Callable[[RunEvent], None],
    skip: frozenset[CheckpointId] = frozenset(),
) -> RunConfig:
    """Return a launch's config with the checkpoint that `asked` and `skip` choose now. A restart keeps its timeline."""
    start = resolve_checkpoint(replace(config, checkpoint=asked), report, skip)
    if not config.checkpoint.is_restart:
        return start
    timeline = max(start.checkpoint.first_timeline, config.checkpoint.first_timeline)
    return replace(start, checkpoint=replace(start.checkpoint, first_timeline=timeline, is_restart=True))


def with_replicas(config: RunConfig, replicas: int, most: int) -> RunConfig:
    """Return the config of a launch with the replicas that fit now. A driver that attaches needs `most`."""
    layout = replace(config.layout, replicas=replicas, max_replicas=most)
    return replace(config, layout=layout, ray=replace(config.ray, placement_timeout_s=PLACEMENT_TIMEOUT_S))
