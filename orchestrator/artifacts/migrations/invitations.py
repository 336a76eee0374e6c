"""Recognises the invitations of releases that chose the start of a resumed run otherwise."""

from __future__ import annotations

from orchestrator.config.invitation import invitation_of
from orchestrator.config.run_config import RunConfig


def has_earlier_invitation(config: RunConfig) -> bool:
    """Whether a release before 0.12.0 has invited to the run. Its sites sign the start as that release chooses it."""
    if config.checkpoint.keepers or config.checkpoint.club:  # a club's notice has the start
        return False
    invitation = invitation_of(config)
    return invitation is not None and invitation.has_former_start
