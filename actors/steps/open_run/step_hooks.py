"""Attaches open runs to the step protocol."""

from __future__ import annotations

from actors.steps.extension import Extension
from actors.steps.shared.step_state import StepContext


def extend(context: StepContext) -> Extension | None:
    """A run is open if it reserves stages for its founders. Any other run imports nothing further from this folder."""
    if not context.setup.layout.reserved_stages:
        return None
    from actors.steps.open_run.policy import open_run

    return open_run(context)
