"""What the reference needs of a live source, which an extension runs.

A *live source* is the user's code that produces training rows while the run trains, a round of several steps at a time,
and may read the current weights for that.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from actors.interface.token_source import TokenSource
from orchestrator.config.run_config import RunConfig
from sharding.extensions import Hook
from sharding.model.interface import StageModule


class SourceEndedError(Exception):
    """The source has no further round, which finishes the training."""


class ReferenceSource(TokenSource, Protocol):
    """Tokens that are made with the one copy of the model, while it trains."""

    def before_step(self, whole: StageModule, step: int) -> None:
        """Get the rows of a step that trains. Raises SourceEndedError and SourceError."""

    def close(self) -> None:
        """Let the source clean up."""


REFERENCE_SOURCE: Hook[Callable[[RunConfig], ReferenceSource]] = Hook("orchestrator", "reference_rows", "ReferenceRows")
