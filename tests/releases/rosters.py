"""Turns a new invitation into one of an earlier release, for cases that no stored one has."""

from __future__ import annotations

import json
from pathlib import Path

from orchestrator.tickets.ticket import Ticket


def store_as_released(folder: Path, *, before_0_12: bool = False) -> None:
    """Rewrite the roster of a new model's run as 0.12.0 has written it, or as the release before it."""
    path = folder / "roster.json"
    roster = json.loads(path.read_text())
    del roster["version"]
    ticket = Ticket.from_stored(roster.pop("tickets").popitem()[1])
    roster["data"] = vars(ticket.data)
    sizes = {key: value for key, value in ticket.settings.items() if key.startswith("train.")}
    roster["sizes"] = {key.removeprefix("train."): value for key, value in sizes.items()}
    if not before_0_12:
        roster["level"] = 17
    path.write_text(json.dumps(roster))
