"""Tables of served tokens for a terminal."""

from __future__ import annotations

from collections.abc import Sequence

from rich.table import Table
from rich.text import Text

from orchestrator.output.plain_names import visible
from orchestrator.verification.served_tokens import KeyUsage, Served

MAX_SHOWN = 20
"""Differences that are printed one by one."""


def served_table(served: Served) -> Table | None:
    """Return the tokens by participant; None without any."""
    table = Table("participant", "key", "stage", box=None, pad_edge=False)
    table.add_column("served tokens", justify="right")
    for (peer, stage), tokens in served.tokens.items():
        table.add_row(Text(visible(served.names[peer])), peer[:16], str(stage), f"{tokens:,}")
    return table if served.tokens else None


def usage_table(keys: Sequence[KeyUsage]) -> Table | None:
    """Return the tokens by API key; None without any."""
    table = Table(box=None, pad_edge=False)
    table.add_column("API key", overflow="fold")
    for name in ("requests", "prompt tokens", "completion tokens"):
        table.add_column(name, justify="right", no_wrap=True)
    for usage in keys:
        figures = (usage.requests, usage.prompt_tokens, usage.completion_tokens)
        table.add_row(Text(visible(usage.key) or "(none)"), *(f"{figure:,}" for figure in figures))
    return table if keys else None
