"""What the local ranks of a benchmark compute."""

from __future__ import annotations

from dataclasses import dataclass, field

from sharding.config import ModelConfig
from sharding.local_config import LocalConfig


@dataclass(frozen=True)
class RankSettings:
    """What the ranks compute, and how they share it."""

    model: ModelConfig
    stages: int = 1
    """The ranks serve the middle one of so many stages."""
    local: LocalConfig = field(default_factory=lambda: LocalConfig(device="cpu"))
    """The ranks and their devices."""
    batch: int = 4
    """Sequences of a microbatch, of all ranks together."""
    tokens: int = 256
    """Of each sequence."""
    in_flight: int = 2
    """Microbatches between their passes, where peak memory is measured."""
    fused_attention: bool = True
    """False: compute scores, softmax and weighted sum one after the other."""
    rendezvous: str = ""
    """Of the process group."""
    pretended: bool = False
    """Each rank has a pretended GPU."""
