"""A ticket may name a custom block. It runs only if this machine has the same source, and its owner agrees."""

from __future__ import annotations

import contextlib
from pathlib import Path

from rich.console import Console

from orchestrator.config.run_config import ConfigError
from orchestrator.output.standard_streams import can_ask
from sharding.config import ModelConfig
from sharding.parts import find_part

CONSENT = "allowed-block"
"""The file that records the consent in the participant's folder, so that a command that starts itself again does not
ask."""


def check_consent(model: ModelConfig, folder: Path, allowed: str, console: Console) -> None:
    """Raise ValueError unless the run's block may run here. Nothing is imported. `allowed`: the name on the flag."""
    if not model.block:
        return
    part = find_part("block", model.block, model.block_hash)
    agreed = f"{model.block} {model.block_hash}"
    path = folder / CONSENT
    if path.exists() and path.read_text() == agreed:
        return
    what = f"This run trains with the block {model.block!r}: {part.origin}, with the hash {part.source_hash[:12]}."
    if allowed != model.block and not _agrees(what, console):
        raise ConfigError(f"{what} To let that code run on this machine, add --allow-block {model.block}.")
    path.write_text(agreed)


def _agrees(what: str, console: Console) -> bool:
    with contextlib.suppress(EOFError):
        question = f"{what}\nRun that code on this machine? (y/N) "
        return can_ask(console) and console.input(question, markup=False, emoji=False).strip().lower() in ("y", "yes")
    return False
