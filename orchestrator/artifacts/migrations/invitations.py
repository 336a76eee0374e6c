"""Recognises the invitations of releases that chose the start of a resumed run otherwise."""

from __future__ import annotations

import contextlib
import json

from orchestrator.config.run_config import RunConfig
from orchestrator.config.started_model import ROSTER


def has_earlier_invitation(config: RunConfig) -> bool:
    """Whether a release before 0.12.0 has invited to the run. Its sites sign the start as that release chooses it."""
    if not config.site.is_invited or config.checkpoint.is_of_club:  # its notice has the start
        return False
    with contextlib.suppress(OSError, ValueError, TypeError):  # reading the invitation says what is wrong with it
        return "level" not in json.loads((config.site.folder / ROSTER).read_bytes())
    return False
