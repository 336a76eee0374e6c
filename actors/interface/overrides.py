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


def holder_settings[Section: (EmulateConfig, LocalConfig)](
    section: Section, name: str, stage: int, replica: int
) -> Section:
    """Return a section as it is for a holder, which has one shard on the CPU.

    The common `local` and that of its stage describe machines with GPUs. What they say of devices is left out, and only
    entries for `holders` or for this participant change that.
    """
    own: set[str] = {HOLDERS, name, f"stage-{stage}/{replica}"}
    common = apply_overrides(section, {*own, f"stage-{stage}"})
    if isinstance(section, LocalConfig):
        plain = LocalConfig(
            device="cpu",
            threads=common.threads,
            dtype="fp32",
            activation_checkpointing=common.activation_checkpointing,
            ignore_memory_estimate=common.ignore_memory_estimate,
            overrides=section.overrides,
        )
        return apply_overrides(plain, own)
    return common
