"""The outputs of the process that a user has started: the live page, the display, Ray's metrics and wandb.

The driver passes `add_driver_outputs` to `Telemetry.open`. A participant that takes over the report only prints lines;
see `add_line_progress`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from orchestrator.telemetry.profile.bottleneck import codec_of
from orchestrator.telemetry.sinks.base import Sink
from orchestrator.telemetry.sinks.live_page import LivePage
from orchestrator.telemetry.sinks.ray_metrics import RayMetrics
from orchestrator.telemetry.sinks.wandb_sink import WandbSink
from orchestrator.telemetry.telemetry import OpenedRun, Telemetry
from orchestrator.telemetry.terminal.progress import make_progress


def add_driver_outputs(telemetry: Telemetry, run: OpenedRun, display: Callable[[], Sink] | None = None) -> None:
    """Open the outputs that the settings enable. `display`, if given, replaces the one of `telemetry.progress`."""
    settings = run.settings
    run_id = run.report.run_id
    if settings.live_page:
        telemetry.add("live page", partial(_live_page, run))
    telemetry.add_display(display or partial(_progress, run), run.console)
    if settings.ray_metrics:
        telemetry.add("ray metrics", partial(RayMetrics, run_id))
    if settings.wandb != "disabled":
        tracked = (run_id, run.folder, run.resolved_config, run.trains)
        telemetry.add(WandbSink.name, partial(WandbSink, settings.wandb, settings.wandb_project, *tracked))


def _live_page(run: OpenedRun) -> LivePage:
    page = LivePage(run.report, run.settings.live_page_port)
    if not run.is_plain:
        run.console.print(f"Live page: {page.url}")
    return page


def _progress(run: OpenedRun) -> Sink:
    return make_progress(
        run.settings.progress,
        run.console,
        run.report.run_id,
        run.total_steps,
        verbose=run.settings.verbose,
        codec=codec_of(run.resolved_config),
        is_plain=run.is_plain,
    )
