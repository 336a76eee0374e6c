"""Makes the sinks of the trackers that a run has turned on."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from orchestrator.telemetry.config import TelemetrySettings
from orchestrator.telemetry.optional_trackers import SinkMakers
from orchestrator.trackers.mlflow_sink import MlflowSink
from orchestrator.trackers.tensorboard_sink import TensorBoardSink


def sink_makers(
    settings: TelemetrySettings, run_id: str, folder: Path, resolved_config: Mapping[str, Any], trains: bool
) -> SinkMakers:
    """Return what opens each tracker, by its name. The arguments are those of `TrackerSink`."""
    run = (run_id, folder, resolved_config, trains)
    makers: SinkMakers = {}
    if settings.tensorboard:
        makers[TensorBoardSink.name] = partial(TensorBoardSink, settings.tensorboard, *run)
    if settings.mlflow:
        makers[MlflowSink.name] = partial(MlflowSink, settings.mlflow, settings.mlflow_experiment, *run)
    return makers
