"""Asks a machine's owner before someone else's run executes custom code on it.

The *ticket* with which a machine joins a run may name custom *parts*, such as a block or a loss. They run only if this
machine has the same source, and its owner agrees, at a prompt or with `--allow-part`. Joining calls `check_parts`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Console

from orchestrator.config.named_parts import allow_named
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.migrations.consents import agreed_lines
from sharding.parts import UsedPart, find_part

CONSENT = "allowed-block"
"""The file that records the consent in the participant's folder, a line for each part, so that a command that starts
itself again does not ask."""


def check_parts(parts: Sequence[UsedPart], folder: Path, allowed: str, console: Console) -> None:
    """Raise ValueError unless all these parts may run here. Nothing is imported.

    allowed: the names given with `--allow-part` or `--allow-block`, separated by commas.
    """
    origins = {part: find_part(*part).origin for part in parts}
    path = folder / CONSENT
    agreed = agreed_lines(path.read_text().splitlines() if path.exists() else [])
    new = [part for part in parts if " ".join(part) not in agreed]
    if new:
        _ask(new, origins, allowed, console)
        path.write_text("\n".join(map(" ".join, parts)))
    allow_named([part.name for part in parts])


def _ask(new: Sequence[UsedPart], origins: Mapping[UsedPart, str], allowed: str, console: Console) -> None:
    """Ask the user about the parts that `allowed` does not name. Raises ConfigError without consent."""
    asked = [part for part in new if part.name not in map(str.strip, allowed.split(","))]
    description = " ".join(
        f"This run trains with the {part.kind.replace('_', ' ')} {part.name!r}: {origins[part]}, with the hash "
        f"{part.source_hash[:12]}."
        for part in asked
    )
    if asked and not _agrees(description, console):
        flag = "--allow-block" if all(part.kind == "block" for part in asked) else "--allow-part"
        names = ",".join(dict.fromkeys(part.name for part in asked))
        raise ConfigError(f"{description} To let that code run on this machine, add {flag} {names}.")


def _agrees(what: str, console: Console) -> bool:
    with contextlib.suppress(EOFError):
        question = f"{what}\nRun that code on this machine? (y/N) "
        return can_ask(console) and console.input(question, markup=False, emoji=False).strip().lower() in ("y", "yes")
    return False
