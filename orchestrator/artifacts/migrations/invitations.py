"""Recognises the invitations of releases that chose the start of a resumed run otherwise."""

from __future__ import annotations

from orchestrator.config.roster import invited_roster
from orchestrator.config.run_config import RunConfig
from orchestrator.migrations.rosters import BEFORE_0_12


def has_earlier_invitation(config: RunConfig) -> bool:
    """Whether a release before 0.12.0 has invited to the run. Its sites sign the start as that release chooses it."""
    if config.checkpoint.keepers or config.checkpoint.club:  # a club's notice has the start
        return False
    roster = invited_roster(config)
    return roster is not None and roster.version == BEFORE_0_12
