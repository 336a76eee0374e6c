"""Gives a run with a live source the feature that runs it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from orchestrator.run.features.extension import RunExtension

if TYPE_CHECKING:
    from orchestrator.run.features.feature import DriverContext, Feature


class LiveSources(RunExtension):
    """See `RunExtension` for when each method is called."""

    def features(self, context: DriverContext) -> Iterator[Feature]:
        """Run the source at a site that trains."""
        if context.config.data.is_live and context.config.site.trains:
            from orchestrator.live_source.runner import LiveSourceRunner

            yield LiveSourceRunner(context)


EXTENSION = LiveSources()
