"""Settings of single participants: a section's common values, and the entries of its `overrides` that replace some."""

from __future__ import annotations

from actors.transport.emulation.config import EmulateConfig
from sharding.local_config import LocalConfig
from sharding.overrides import apply_overrides

HOLDERS = "holders"
"""The `who` of an override for all holders of an open run."""


def settings_of[Section: (EmulateConfig, LocalConfig)](
    section: Section, name: str, stage: int, replica: int
) -> Section:
    """Return a section as it is for one participant, without `overrides`. Later entries win."""
    return apply_overrides(section, {name, f"stage-{stage}", f"stage-{stage}/{replica}"})
