"""Progress bars of the participants that download or quantise the weights of their stages."""

from __future__ import annotations

from rich.console import RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from actors.interface.status import Event
from actors.run_events.weights import SourceUnusable, WeightsProgress
from orchestrator.telemetry.format.text import duration, shorten, size

MAX_BARS = 8


class WeightBars:
    """Follows the events of a run. Another thread may call `lines` meanwhile."""

    def __init__(self) -> None:
        self._working: dict[str, WeightsProgress] = {}

    def take(self, event: Event) -> None:
        """Move a participant's bar, or remove it when its work has ended."""
        if event.name in (WeightsProgress.__name__, SourceUnusable.__name__):
            working = {name: one for name, one in self._working.items() if name != event.participant}
            if event.name == WeightsProgress.__name__ and event.data["done_bytes"] < event.data["total_bytes"]:
                working[event.participant] = WeightsProgress(**event.data)
            self._working = working

    def lines(self) -> list[RenderableType]:
        """Return the bars; none if nobody is at work."""
        table = Table.grid(padding=(0, 2), expand=True)
        for ratio in (None, 1, None):
            table.add_column(no_wrap=True, ratio=ratio)
        for name, one in sorted(self._working.items())[:MAX_BARS]:
            left = f"  {duration(one.remaining_s)} left" if one.remaining_s else ""
            bar = ProgressBar(one.total_bytes, one.done_bytes)
            amount = f"{size(one.done_bytes)} of {size(one.total_bytes)}"
            table.add_row(Text(f"{shorten(name, 20)} {one.work}"), bar, Text(amount + left))
        return [table] if table.rows else []
