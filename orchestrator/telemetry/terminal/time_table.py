"""What participants spend their time on, and what limits the run, for `tessera status`."""

from __future__ import annotations

from dataclasses import asdict

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from actors.interface.status import MeshStatus
from orchestrator.telemetry.format.text import flops, shorten, size
from orchestrator.telemetry.profile.bottleneck import find_bottleneck
from orchestrator.telemetry.profile.run_profile import ACTIVITIES, time_shares

MAX_ROWS = 24


def profile_lines(status: MeshStatus) -> list[RenderableType]:
    """Return a table with a row for each participant, and the bottleneck."""
    stages = {member.name: member.stage for member in status.participants}
    table = Table(box=None, padding=(0, 1), pad_edge=False, header_style="dim")
    table.add_column("% of the time", no_wrap=True, overflow="ellipsis", max_width=18)
    for heading in (*ACTIVITIES, "speed", "MFU", "memory"):
        table.add_column(heading, justify="right", no_wrap=True)
    ordered = sorted(status.profiles, key=lambda name: (stages.get(name, 0), name))
    for name in ordered[:MAX_ROWS]:
        profile = status.profiles[name]
        shares = (f"{share * 100:.0f}" for share in time_shares(profile).values())
        mfu = "–" if profile.mfu is None else f"{profile.mfu * 100:.0f} %"
        table.add_row(shorten(name, 40), *shares, flops(profile.flops_per_s), mfu, size(profile.peak_memory))
    latest, codec = status.latest, asdict(status.codec) if status.codec is not None else None
    averaging = latest.averaging_bytes if latest is not None else 0
    boundaries = sum(latest.boundary_bytes.values()) if latest is not None else 0
    bottleneck = find_bottleneck(
        status.profiles, stages, codec, averaging / max(1, averaging + boundaries), status.processor_waits
    )
    return [table, *([Text(bottleneck.sentence, "bold")] if bottleneck is not None else [])]
