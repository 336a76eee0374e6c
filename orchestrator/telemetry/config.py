"""Settings of the telemetry."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Annotated, Literal

from annotated_types import Interval

WANDB_MODES = {
    "online": "online",
    "run": "online",
    "shared": "online",
    "offline": "offline",
    "dryrun": "offline",
    "disabled": "disabled",
}
"""The values of WANDB_MODE -> the value of `telemetry.wandb` that means the same."""


def tracker_defaults() -> dict[str, str]:
    """Return the settings that the variables of wandb and MLflow give. They count unless a setting is given."""
    defaults = {}
    if experiment := os.environ.get("MLFLOW_EXPERIMENT_NAME"):
        defaults["telemetry.mlflow_experiment"] = experiment
    if project := os.environ.get("WANDB_PROJECT"):
        defaults["telemetry.wandb_project"] = project
    if mode := WANDB_MODES.get(os.environ.get("WANDB_MODE", "")):  # wandb reports invalid values
        defaults["telemetry.wandb"] = mode
    if os.environ.get("WANDB_DISABLED", "").lower() in ("true", "1", "yes"):
        defaults["telemetry.wandb"] = "disabled"
    return defaults


def is_task_name(entry: str) -> bool:
    """Whether an entry of `eval_tasks` names one of lm-eval's tasks, and no file."""
    return not ("/" in entry or ":" in entry or os.path.exists(entry))


@dataclass(frozen=True)
class TelemetrySettings:
    """Progress display, report, Ray metrics and trackers. An error in one of them does not interrupt training."""

    output: str = "outputs"
    """Each run writes its report to `<output>/<run id>`, sometimes with a suffix."""
    progress: Literal["auto", "live", "lines"] = "auto"
    """`live` (redrawn in place), `lines` (printed in order), or `auto` (live on a terminal, else lines)."""
    live_page: bool = True
    """The driver serves the report as a page on this machine while the run lasts."""
    live_page_port: Annotated[int, Interval(ge=0, le=65_535)] = 0
    """Port of that page. 0: a free one."""
    verbose: bool = False
    """Print every event, as each participant reports it. `--verbose` sets it."""
    ray_metrics: bool = True
    """Export counters and gauges through ray.util.metrics."""
    wandb: Literal["offline", "online", "disabled"] = "offline"
    """Log to wandb: `online` to its server, `offline` to files that `wandb sync` uploads later. By default, WANDB_MODE
    counts."""
    wandb_project: str = "tessera"
    """Project name in wandb. By default, WANDB_PROJECT counts."""
    tensorboard: str = field(default="", kw_only=True)
    """Write TensorBoard's events below this folder or fsspec URL. It needs the extra `tensorboard`."""
    mlflow: str = field(default="", kw_only=True)
    """Log to MLflow: a tracking URI, or a folder, which gets the store `mlflow.db`. It needs the extra `mlflow`."""
    mlflow_experiment: str = field(default="tessera", kw_only=True)
    """Experiment name in MLflow. By default, MLFLOW_EXPERIMENT_NAME counts."""
    callbacks: list[str] = field(default_factory=list, hash=False)
    """Names of custom callbacks that watch the run."""
    prompts: list[str] = field(default_factory=list, hash=False)
    """Outside a club, a finished run prints its answers to these, and those of its base model. The driver loads the
    whole model for that."""
    eval_tasks: list[str] = field(default_factory=list, hash=False, kw_only=True)
    """What is evaluated during training: names or YAML files of lm-eval's tasks, or data files. The driver loads
    the step's checkpoint for that. A club or a sealed run needs `serve.while_training` instead."""
    eval_every: Annotated[int, Interval(ge=1, le=1_000_000_000)] = field(default=1000, kw_only=True)
    """Steps until the next evaluation is due."""
    eval_limit: Annotated[int, Interval(ge=0, le=1_000_000_000)] = field(default=0, kw_only=True)
    """Examples of each task, or windows of each file, that it scores. 0: all."""
    profile_steps: list[Annotated[int, Interval(ge=1, le=2_000_000_000)]] = field(
        default_factory=list, hash=False, kw_only=True
    )
    """Steps, counted from 1, of which every rank records a torch.profiler trace."""

    @property
    def trackers(self) -> list[str]:
        """The names of the experiment trackers that are on."""
        is_on = {"wandb": self.wandb != "disabled", "TensorBoard": self.tensorboard, "MLflow": self.mlflow}
        return [name for name in is_on if is_on[name]]


@dataclass(frozen=True, kw_only=True)
class TelemetryConfig(TelemetrySettings):
    """The settings, and what keeps apart the reports of several runs that have one id."""

    folder_suffix: str = ""
    """What follows the run id in the name of the report's folder. A club gives one to each run after its first."""
