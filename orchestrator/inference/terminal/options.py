"""Which model writes in a terminal, and how."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from orchestrator.inference.gateway.choices import Choice
    from sharding.config import FrozenType


@dataclass(frozen=True)
class WriterOptions:
    """The flags of `tessera generate` and `tessera chat`, whose help explains them."""

    checkpoints: str | None
    commit: int | None
    base: str
    run: str | None
    """The run whose stages write; empty for the newest one, and None without `--run`."""
    address: str
    max_tokens: int | None
    sampling: dict[str, Any]
    """The fields of `LocalOptions`."""
    system: str
    before: bool
    device: str
    dtype: str
    frozen: FrozenType | None
    prompt: str = ""
    chat: bool = False
    raw: bool = False
    choice: Choice | None = None
    """Which of the models that a run's stages hold answers in a chat; None for the usual one."""
