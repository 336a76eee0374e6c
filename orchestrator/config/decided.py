"""Lists the settings that a run decides as a whole, so that a machine which joins cannot change them.

All participants must agree on the model and the training, for example. Other settings, such as devices and the location
of files, are each machine's own.
"""

from __future__ import annotations

from actors.interface.serve_config import SHARED_SERVE_SETTINGS
from orchestrator.config.loading import SHARED_CHECKPOINT_SETTINGS, SHARED_SECTIONS

DECIDED_SECTIONS = (*(section for section in SHARED_SECTIONS if section != "data"), "consensus", "shares")
"""Sections that belong to the run as a whole."""
CARRIED_OVER = ("checkpoint.resumed_losses", "checkpoint.continued", "checkpoint.spared")
"""What a resumed run takes over without signing it."""
DECIDED = (
    *CARRIED_OVER,
    "mesh.profile",
    "mesh.hosted",
    "mesh.common_start_s",
    *(f"checkpoint.{name}" for name in SHARED_CHECKPOINT_SETTINGS),
    *(f"serve.{name}" for name in SHARED_SERVE_SETTINGS),
)
SOURCE = ("model.pretrained", "model.revision", "model.config")
"""Where a machine gets the pretrained model. Each may choose: `model.pretrained_hash` decides. In the
place of `model.config`, `model.architecture` travels."""
ADAPTER = "model.adapter"
"""Where a machine gets the adapter. Each may choose, since `model.adapter_hash` identifies it."""


def is_decided(key: str) -> bool:
    """Whether the run as a whole decides a setting, so that nobody who joins can change it."""
    return (key.partition(".")[0] in DECIDED_SECTIONS and key not in (*SOURCE, ADAPTER)) or key in DECIDED
