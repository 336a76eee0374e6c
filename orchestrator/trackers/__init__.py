"""Logs a run to TensorBoard and MLflow. What all trackers share, and wandb, are in `telemetry/sinks/`."""

HOOK_MODULES = (
    "orchestrator.trackers.tracker_checks",
    "orchestrator.trackers.tracker_sinks",
)
