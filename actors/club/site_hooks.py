"""The roles of a club's sites, and what they keep. Its run outlives their processes, and its notice has its start."""

from __future__ import annotations

from typing import TYPE_CHECKING

from actors.interface.config import MeshConfig
from actors.interface.site import OnSignal, SiteRole

if TYPE_CHECKING:  # a driver needs the roles before it imports the step protocol
    from actors.steps.shared.setup import StepSections

HOST = SiteRole(on_signal=OnSignal.GO_AWAY, manages=True)
MEMBER = SiteRole(on_signal=OnSignal.GO_AWAY)


def role_instead_of(mesh: MeshConfig, usual: SiteRole) -> SiteRole:
    """Return a site's role in a club, or else its usual one."""
    if not mesh.hosted:
        return usual
    return HOST if usual.manages else MEMBER


def omits_last_averages(run: StepSections) -> bool:
    """Members keep a training's last checkpoint for years, and the next version starts a schedule of its own.

    With a constant learning rate, training simply goes on, so it needs the optimizer's moving averages.
    """
    return run.checkpoint.is_only_at_sites and run.optimizer.schedule != "constant"
