"""Tables of trained and served tokens for a terminal."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from rich.table import Table
from rich.text import Text

from orchestrator.audit.verification.contributions import Contribution
from orchestrator.audit.verification.served_tokens import KeyUsage, Served
from orchestrator.environment.output.plain_names import visible

MAX_SHOWN = 20
"""Differences that are printed one by one."""


def keys_text(peer_ids: Collection[str]) -> str:
    """Return the beginning of a contributor's only key, or the number of its keys."""
    return min(peer_ids)[:16] if len(peer_ids) == 1 else f"{len(peer_ids)} keys"


def work_table(contributions: Sequence[Contribution], people: Mapping[str, str]) -> Table:
    """Return the training with a line for each person, and for each key that is not in `people`."""
    lines: dict[str, list[Contribution]] = {}
    for one in contributions:
        lines.setdefault(people.get(one.peer_id, one.peer_id), []).append(one)
    total = sum(one.work for one in contributions)
    table = Table("participant", "key", "stages", box=None, pad_edge=False)
    for name in ("microbatches", "part of the work", "confirmed by others"):
        table.add_column(name, justify="right")
    for parts in sorted(lines.values(), key=lambda parts: -sum(one.work for one in parts)):
        work = sum(one.work for one in parts)
        table.add_row(
            Text(visible(people.get(parts[0].peer_id, parts[0].name))),
            keys_text([one.peer_id for one in parts]),
            ", ".join(map(str, sorted({stage for one in parts for stage in one.stages}))),
            str(sum(one.microbatches for one in parts)),
            f"{work / total:.1%}",
            f"{sum(one.confirmed for one in parts) / work:.0%}" if work else "",
        )
    return table


def served_table(served: Served, people: Mapping[str, str] | None = None) -> Table | None:
    """Return the served tokens with the lines of `work_table`; None without any."""
    people = people or {}
    lines = dict[str, list[tuple[str, int]]]()
    for peer, stage in served.tokens:
        lines.setdefault(people.get(peer, peer), []).append((peer, stage))
    table = Table("participant", "key", "stage", box=None, pad_edge=False)
    table.add_column("served tokens", justify="right")
    for places in lines.values():
        peer = places[0][0]
        stages = ", ".join(map(str, sorted({stage for _, stage in places})))
        name = people.get(peer, served.names[peer])
        tokens = sum(served.tokens[place] for place in places)
        table.add_row(Text(visible(name)), keys_text({peer for peer, _ in places}), stages, f"{tokens:,}")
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
