"""Gives the driver of a club's member what `driver_features.py` has. No other run imports that."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from orchestrator.config.run_config import RunConfig
from orchestrator.run.features.extension import RunExtension, SiteKind

if TYPE_CHECKING:
    from orchestrator.run.features.feature import DriverContext, Feature


class Clubs(RunExtension):
    """See `RunExtension` for when each method is called."""

    settings = ("mesh.hosted", "mesh.relay", "mesh.relays")

    def site_kind(self, config: RunConfig) -> SiteKind | None:
        """Host and members are of one kind."""
        if not config.mesh.hosted:
            return None
        from orchestrator.club.driver_features import ClubSite

        return ClubSite(trains=config.site.trains)

    def features(self, context: DriverContext) -> Iterator[Feature]:
        """Evaluate, and complete the records."""
        if context.config.mesh.hosted:
            from orchestrator.club.driver_features import club_features

            yield from club_features(context)


EXTENSION = Clubs()
