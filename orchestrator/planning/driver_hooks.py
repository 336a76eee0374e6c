"""Gives a run the advice on its averaging."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from orchestrator.run.features.extension import RunExtension

if TYPE_CHECKING:
    from orchestrator.run.features.feature import DriverContext, Feature


class Planning(RunExtension):
    """See `RunExtension` for when each method is called."""

    def features(self, context: DriverContext) -> Iterator[Feature]:
        """Advise only a site that can change the settings."""
        if context.config.site.manages:
            from orchestrator.planning.averaging_advice import AveragingAdvice

            yield AveragingAdvice(context)


EXTENSION = Planning()
