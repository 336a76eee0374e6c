"""Checks and opens the optional experiment trackers.

TensorBoard and MLflow are off by default, and are implemented by an extension. It is loaded only for a run that turns
one of them on.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from orchestrator.telemetry.config import TelemetrySettings
from orchestrator.telemetry.sinks.base import Sink
from sharding.extensions import Hook

type SinkMakers = dict[str, Callable[[], Sink]]

_CHECK: Hook[Callable[[TelemetrySettings], None]] = Hook("orchestrator", "tracker_checks", "check_trackers")
_SINK_MAKERS: Hook[Callable[[TelemetrySettings, str, Path, Mapping[str, Any], bool], SinkMakers]] = Hook(
    "orchestrator", "tracker_sinks", "sink_makers"
)


def check_trackers(settings: TelemetrySettings) -> None:
    """Raise ValueError if a tracker lacks its extension or its package, or names an unusable place."""
    if setting := _first_turned_on(settings):
        _CHECK.require(setting)(settings)


def optional_trackers(
    settings: TelemetrySettings, run_id: str, folder: Path, resolved_config: Mapping[str, Any], *, trains: bool
) -> SinkMakers:
    """Return name -> a function that opens the tracker, for each that is on. Raises MissingExtensionError."""
    if setting := _first_turned_on(settings):
        return _SINK_MAKERS.require(setting)(settings, run_id, folder, resolved_config, trains)
    return {}


def _first_turned_on(settings: TelemetrySettings) -> str:
    """Return the name of a setting that needs the extension, or nothing."""
    if settings.tensorboard:
        return "telemetry.tensorboard"
    if settings.mlflow:
        return "telemetry.mlflow"
    return ""
