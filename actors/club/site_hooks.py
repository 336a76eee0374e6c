"""The roles of a club's sites. Its run outlives their processes, and its notice says how the run starts."""

from __future__ import annotations

from actors.interface.config import MeshConfig
from actors.interface.site import OnSignal, SiteRole

HOST = SiteRole(on_signal=OnSignal.GO_AWAY, manages=True)
MEMBER = SiteRole(on_signal=OnSignal.GO_AWAY)


def role_instead_of(mesh: MeshConfig, usual: SiteRole) -> SiteRole:
    """Return a site's role in a club, or else its usual one."""
    if not mesh.hosted:
        return usual
    return HOST if usual.manages else MEMBER
