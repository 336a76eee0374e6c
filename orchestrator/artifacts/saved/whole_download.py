"""Downloads all weights of a pretrained model, for commands that need the whole of it on one machine."""

from __future__ import annotations

from dataclasses import replace

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from orchestrator.environment.output.console import PlainConsole
from sharding.config import ModelConfig
from sharding.plan.partition import whole_stage
from sharding.pretrained.hub import is_folder
from sharding.pretrained.model_tensors import Download, ModelTensors
from sharding.pretrained.stage_tensors import stage_shapes


def download_model(model: ModelConfig, console: Console | None = None) -> None:
    """Download what is missing, with a progress bar. Readers check the run's hash. Raises PretrainedError."""
    if is_folder(model.pretrained):
        return
    columns = BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn()
    bar = Progress("{task.description}", *columns, console=console or PlainConsole(stderr=True))

    def show(download: Download) -> None:
        if not bar.tasks:
            bar.add_task("Downloading the model", total=download.total_bytes, completed=download.here_bytes)
            bar.start()
        bar.update(bar.task_ids[0], completed=download.here_bytes)

    try:
        ModelTensors(replace(model, pretrained_hash="")).fetch(stage_shapes(model, whole_stage(model)), show)
    finally:
        if bar.tasks:
            bar.stop()
