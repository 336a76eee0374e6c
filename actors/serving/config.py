"""Settings of a run that answers requests."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from annotated_types import Interval, Unit

AUTO, NO_API = "auto", "none"
SHARED_SERVE_SETTINGS = ("only", "while_training", "max_context", "kept_channels")
"""Those that the run decides. Each machine chooses the others."""


@dataclass(frozen=True)
class ServeConfig:
    """Generation through the stages."""

    only: bool = False
    """The run answers requests and does not train. `tessera serve` sets it."""
    while_training: bool = False
    """A run that trains also answers requests, from its last commit and at the lowest priority. Each participant then
    keeps up to two more copies of its stage's weights."""
    max_context: Annotated[int, Interval(ge=0, le=1 << 20), Unit("tokens")] = 0
    """Longest prompt and answer together. 0: what the model was made for."""
    cache_mb: Annotated[int, Interval(ge=1, le=10_000_000), Unit("MiB")] = 1024
    """Memory that a participant here has for keys and values. A request reserves room for its prompt and its
    `max_tokens`; one that finds no room is refused."""
    max_requests: Annotated[int, Interval(ge=1, le=1024)] = 64
    """Answers that a participant here works on at the same time. Further requests are refused."""
    threads: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """torch threads of a shard that only answers requests, on the CPU. 0: `local.threads` if that is above 1; else as
    many as the machine has cores, and its stages take turns."""
    kept_channels: list[Annotated[int, Interval(ge=0, le=1_000_000)]] = field(default_factory=list)
    """Channels that go on after each layer, if the model was trained with `transform`; 0 for all. `tessera serve` takes
    them from the checkpoint, so it can use any layout."""
    listen: str = AUTO
    """`host` or `host:port` of the OpenAI API at this driver. `auto`: 127.0.0.1. `none`: no API here. Without a port:
    8000, or a free one. Any address but loopback needs API keys."""
    require_keys: bool = False
    """Loopback and the live page need an API key, too. Set it behind a proxy, or on a machine that others use."""
    keys_file: str = ""
    """The owner's API keys, as in `tessera keys --file`. Empty: one file for all runs of this user."""
    model_name: str = ""
    """What clients ask for. Empty: the run id, or the name of a pretrained model that is served as it is."""

    @property
    def answers(self) -> bool:
        """Whether the run answers requests."""
        return self.only or self.while_training
