"""Builds the config with which a driver starts its run again, when the participants cannot go on.

After a `RestartNeededError`, the driver calls `Restarts.next` for the checkpoint and the timeline of the next *launch*
(one start of all participants). `Supervisor` then uses `fitted` to choose as many replicas as the cluster has room for.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from actors.run_events.base import RunEvent
from actors.run_events.nodes import RunRestarted
from actors.run_events.resuming import CheckpointSkipped
from checkpoint.catalog import CatalogEntry, CheckpointState, catalog
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.config.run_config import RunConfig
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_claim import claimed_again
from orchestrator.run.cluster.machines import Machine, spread
from orchestrator.run.ending.errors import RestartNeededError, RunFailedError
from orchestrator.run.participants.specs import initial_specs
from orchestrator.telemetry.telemetry import Telemetry

PLACEMENT_TIMEOUT_S = 20.0
"""The room for a restart was just seen. If it is gone after all, the driver looks again."""
MAX_FRUITLESS = 10
"""After this many restarts in a row without a new step, the run itself is taken to be what ends its nodes."""

# How long a restart waits for a store that does not answer, and the time between two attempts.
STORE_TIMEOUT_S = 3600.0
STORE_RETRY_S = 5.0


class Restarts:
    """Chooses the checkpoint of each restart, and tells the user what it costs.

    Args:
        asked: the settings from which the checkpoint of the driver's first launch was chosen.
        telemetry: of the run.
        show_phase: displays what is being waited for.
        claims: keeps the store claimed until the run ends.
    """

    def __init__(
        self,
        asked: CheckpointConfig,
        telemetry: Telemetry,
        show_phase: Callable[[str], None],
        claims: contextlib.ExitStack,
    ) -> None:
        self.asked = asked
        """The settings from which the checkpoint of the newest launch was chosen."""
        self._telemetry = telemetry
        self._show_phase = show_phase
        self._claim = claims.enter_context(contextlib.ExitStack())
        self._furthest = 0
        self._fruitless = 0

    def next(self, ended: RunConfig, cause: RestartNeededError) -> RunConfig:
        """Return the config that follows a launch whose participants have ended.

        Raises RunFailedError, ConfigError, and AlreadyFinishedError if no step is left.
        """
        newest = self._telemetry.newest
        reached = ended.checkpoint.first_commit if newest is None else newest.commit
        self._check_progress(cause, has_advanced=reached > max(self._furthest, ended.checkpoint.first_commit))
        self._furthest = max(self._furthest, reached)
        # Each rollback has begun a timeline, perhaps without leaving a checkpoint.
        timeline = ended.checkpoint.first_timeline + (0 if newest is None else newest.era) + 1
        deadline = time.monotonic() + STORE_TIMEOUT_S
        while True:
            try:
                start = self._with_checkpoint(ended, timeline)
                self._claim.close()
                self._claim.enter_context(claimed_again(start))
                break
            except StoreError as error:
                if time.monotonic() > deadline:
                    raise RunFailedError(f"{cause}, and the run cannot start again: {error}") from None
                self._show_phase(f"waiting for the checkpoints' store: {error}")
                time.sleep(STORE_RETRY_S)
        commit = start.checkpoint.first_commit
        status = self._telemetry.newest_status
        names = () if status is None else tuple(participant.name for participant in status.participants)
        self._telemetry.report(RunRestarted(str(cause), commit, max(0, reached - commit), names))
        return start

    def _check_progress(self, cause: RestartNeededError, *, has_advanced: bool) -> None:
        """Raise RunFailedError if restarting is pointless, because the launches do not reach a new step."""
        self._fruitless = 0 if has_advanced else self._fruitless + 1
        if cause.is_error and not has_advanced:  # the error is the training's own, and not that of a node
            raise RunFailedError(str(cause))
        if self._fruitless > MAX_FRUITLESS:
            raise RunFailedError(
                f"{cause}, and {MAX_FRUITLESS} restarts have not got beyond step {self._furthest}. Check that the "
                "nodes have enough memory, or lower checkpoint.interval."
            )

    def _with_checkpoint(self, ended: RunConfig, timeline: int) -> RunConfig:
        """Return `ended` with the newest checkpoint, and an unused timeline from `timeline` on. Raises StoreError."""
        rules = ended.checkpoint
        saved = catalog(Store.open(rules.url)) if rules.url else []
        timeline = max([timeline, *(entry.id.timeline + 1 for entry in saved)])
        start = replace(ended, checkpoint=replace(rules, first_timeline=timeline, is_restart=True))
        if not _has_later_checkpoint(saved, rules):
            return start  # with the same checkpoint, and the same skipped samples

        def report_skipped(event: RunEvent) -> None:
            if isinstance(event, CheckpointSkipped):
                self._telemetry.report(event)

        self.asked = replace(self.asked, resume=rules.url, resume_commit=None, resume_timeline=None, skip_steps=0)
        return resolved_again(start, self.asked, report_skipped)


def _has_later_checkpoint(saved: Sequence[CatalogEntry], launch: CheckpointConfig) -> bool:
    """Whether the store has a good checkpoint from this launch's timelines.

    If the launch has begun without a checkpoint, any counts, since returning nodes may have brought one.
    """
    oldest = 0 if launch.resumed is None else launch.first_timeline
    return any(entry.state is CheckpointState.GOOD and entry.id.timeline >= oldest for entry in saved)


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


def fitted(config: RunConfig, available: Sequence[Machine], most: int, wanted: int) -> RunConfig | None:
    """Return the config with as many replicas as fit, up to `most`; None if not even one does.

    A driver that attaches later finds the `wanted` replicas in it.
    """
    for replicas in range(most, 0, -1):
        sized = replace(config, layout=replace(config.layout, replicas=replicas, max_replicas=wanted))
        if all(spread([(spec.stage.index, spec.needs) for spec in initial_specs(sized)], available)):
            return with_room_seen(sized)
    return None


def with_room_seen(config: RunConfig) -> RunConfig:
    """Return the config of a launch whose room was just seen, and that therefore does not wait long for it."""
    return replace(config, ray=replace(config.ray, placement_timeout_s=PLACEMENT_TIMEOUT_S))
