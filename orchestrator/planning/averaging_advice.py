"""Says which settings to change when averaging will take, or takes, much of a run's time."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from actors.run_events.base import RunEvent
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.events import SlowAveraging
from orchestrator.run.features.feature import Feature
from orchestrator.telemetry.records.genesis import Genesis

# Of a run's time: above the first the run says so, and the advice aims at the second.
MOST_SHARE = 0.2
ADVISED_SHARE = 0.1

ADVISED_BITS = 4
NOTICED_S = 5.0
"""Averaging is judged when it has taken so long in all, so that one slow step does not decide."""
WORTHWHILE_S = 20.0
"""A run that will average for less time in all gets no advice beforehand, since starting it again would take longer."""
HOME_UP_MBPS = 20.0
"""Assumed with `mesh.profile=wan`, if no setting says how fast uplinks are."""

# Assumed speeds: no device is measured before the start.
GPU_FLOPS = 50e12
CORE_FLOPS = 50e9


class AveragingAdvice(Feature):
    """Tells the user if averaging takes too much of each step."""

    def prepared(self, config: RunConfig) -> None:
        """Predict it for a run that is about to be launched."""
        context = self.context
        is_new = config.site.trains and not context.has_attached
        if is_new and (advice := expected_slow_averaging(config, local=context.has_own_cluster)):
            context.telemetry.report(advice)

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Begin to measure."""
        self._watch = AveragingWatch(config, self.context.telemetry.report)

    def commit(self, record: CommitRecord) -> None:
        """Take the times of a step."""
        self._watch.commit(record)


def expected_slow_averaging(config: RunConfig, *, local: bool) -> SlowAveraging | None:
    """Return the advice for a run that is about to begin, if it needs any. `local`: all run on this machine."""
    emulate = config.emulate
    assumed = 0.0
    if not (local or emulate.up_mbps):
        assumed = config.limits.up_mbps or HOME_UP_MBPS * (config.mesh.profile == "wan")
        emulate = dataclasses.replace(emulate, up_mbps=assumed)
    if config.layout.replicas < 2 or not (emulate.up_mbps or emulate.down_mbps or emulate.overrides):
        return None
    # Most runs need no advice, and so none of the planner.
    from orchestrator.planning.layouts.forecasts import LayoutForecasts
    from orchestrator.planning.run_plan import configured_run

    on_gpu = config.local.device != "cpu" and config.ray.gpus_per_shard > 0
    flops = config.local.world_size * (GPU_FLOPS if on_gpu else CORE_FLOPS * config.local.threads)
    participants, layout = configured_run(dataclasses.replace(config, emulate=emulate), lambda count: flops)
    step = LayoutForecasts(config, participants).forecast(layout).forecast
    if step.averaging_s * config.train.steps < WORTHWHILE_S:
        return None
    return _advice(config, step.averaging_s / step.seconds, measured=False, up_mbps=assumed)


class AveragingWatch:
    """Reports once, when averaging has taken too much of the time. The short rounds of the start do not count."""

    def __init__(self, config: RunConfig, report: Callable[[RunEvent], None]) -> None:
        self._config = config
        self._report = report
        self._rounds = config.rounds
        self._seconds = self._averaging_s = 0.0
        self._has_reported = False

    def commit(self, record: CommitRecord) -> None:
        """Take a committed step."""
        first = record.step if record.round is None else record.round[0]
        is_usual = self._rounds.length(first) == self._config.averaging.interval
        if self._has_reported or not (is_usual and record.averaging_bytes and record.work_seconds):
            return
        self._seconds += record.seconds
        self._averaging_s += record.seconds - record.work_seconds
        if self._averaging_s >= NOTICED_S:
            advice = _advice(self._config, self._averaging_s / self._seconds, measured=True)
            self._seconds = self._averaging_s = 0.0
            if advice is not None:
                self._has_reported = True
                self._report(advice)


def _advice(config: RunConfig, share: float, *, measured: bool, up_mbps: float = 0.0) -> SlowAveraging | None:
    if share <= MOST_SHARE:
        return None
    from orchestrator.planning.traffic_settings import INTERVALS

    now = config.steering.newest.averaging
    fewer_bytes = share / max(1 - share, 1e-9) * (1 - ADVISED_SHARE) / ADVISED_SHARE
    bits = min(ADVISED_BITS, now.bits)
    needed = now.interval * fewer_bytes * bits / now.bits
    longer = [one for one in INTERVALS if one > now.interval] or [min(1000, 2 * now.interval)]
    interval = next((one for one in longer if one >= needed), longer[-1])
    keeps_bits = bits == now.bits
    can_change = now.has_local_steps and not config.mesh.hosted and config.train.objective == "next-token"
    return SlowAveraging(round(share, 2), measured, interval, bits, up_mbps, keeps_bits, keeps_bits and can_change)
