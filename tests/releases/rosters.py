"""Turns a new invitation into one of an earlier release, for cases that no stored one has."""

from __future__ import annotations

import json
from pathlib import Path


def store_as_released(folder: Path, *, before_0_12: bool = False) -> None:
    """Rewrite the roster of a new model's run as 0.12.0 has written it, or as the release before it."""
    path = folder / "roster.json"
    roster = json.loads(path.read_text())
    del roster["version"]
    settings = roster.pop("settings")
    roster["sizes"] = {key.removeprefix("train."): value for key, value in settings.items() if key.startswith("train.")}
    if not before_0_12:
        roster["level"] = 17
    path.write_text(json.dumps(roster))
