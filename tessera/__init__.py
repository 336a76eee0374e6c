"""Train a language model together, across labs and homes.

    import tessera

    config = {"train.steps": 20}
    result = tessera.simulate(config, callbacks=[lambda step: print(step.loss)])
    tessera.export(result.checkpoint, "my-model")

Importing this package imports neither torch nor Ray, and most calls work in a child process.
Only `load_model` and those of `tessera.testing` work in the calling one, and import torch.
"""

from typing import TYPE_CHECKING

from tessera import testing
from tessera.api import (
    backup,
    export,
    generate,
    host,
    load_config,
    load_model,
    plan,
    reference,
    restore,
    simulate,
    train,
    versions,
)
from tessera.callbacks import Callback, Checkpoint, Event, Result, Step, StopRun
from tessera.errors import CheckpointError, ConfigError, RunError, TesseraError
from tessera.registry import register

if TYPE_CHECKING:
    from tessera.live_model import Answer, LiveModel

__all__ = [
    "Answer",
    "Callback",
    "Checkpoint",
    "CheckpointError",
    "ConfigError",
    "Event",
    "LiveModel",
    "Result",
    "RunError",
    "Step",
    "StopRun",
    "TesseraError",
    "backup",
    "export",
    "generate",
    "host",
    "load_config",
    "load_model",
    "plan",
    "reference",
    "register",
    "restore",
    "simulate",
    "testing",
    "train",
    "versions",
]


def __getattr__(name: str) -> object:
    """Import the types of a live source only for a program that names them, since they need the tokenizers."""
    if name not in ("Answer", "LiveModel"):
        raise AttributeError(f"module 'tessera' has no attribute {name!r}")
    from tessera import live_model

    return getattr(live_model, name)
