"""Settings for emulated home connections and machines."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from annotated_types import Interval, Unit

Mbps = Annotated[float, Interval(ge=0, le=1_000_000), Unit("Mbit/s")]
Milliseconds = Annotated[float, Interval(ge=0, le=10_000), Unit("ms")]
TokensPerSecond = Annotated[float, Interval(ge=0, le=1e9), Unit("tokens/s")]


@dataclass(frozen=True)
class EmulateOverride:
    """Values for one participant or one stage that replace the common ones."""

    who: str = ""
    """A participant's name, `holders`, `stage-2`, or `stage-2/1` (the second replica of stage 2)."""
    up_mbps: Mbps | None = None
    """Uplink."""
    down_mbps: Mbps | None = None
    """Downlink."""
    delay_ms: Milliseconds | None = None
    """One-way delay."""
    jitter_ms: Milliseconds | None = None
    """Largest random additional delay."""
    tokens_per_s: TokensPerSecond | None = None
    """Speed of the participant."""


@dataclass(frozen=True)
class EmulateConfig:
    """One home connection. All links of the participant share its uplink and its downlink."""

    allow: bool = False
    """Accept this section in `tessera train`, which otherwise refuses it."""
    up_mbps: Mbps = 0.0
    """Uplink. 0: unlimited."""
    down_mbps: Mbps = 0.0
    """Downlink. 0: unlimited."""
    delay_ms: Milliseconds = 0.0
    """One-way delay of everything that this participant sends."""
    jitter_ms: Milliseconds = 0.0
    """Largest random additional delay."""
    tokens_per_s: TokensPerSecond = 0.0
    """Speed of the participant, for forward and backward together. 0: unlimited."""
    overrides: list[EmulateOverride] = field(default_factory=list)
    """Other values for single participants or stages. Later entries win."""
